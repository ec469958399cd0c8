"""`crdtpubsub COMMAND`, or `python -m crdtpubsub COMMAND`. Each command has its own module.

The `add_parser` of each module adds its command, and stores two values in the parsed arguments:
`run`, the function that runs the command, and `verb`, the command's own parser.
"""

import argparse
import errno
import gc
import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from types import ModuleType
from typing import Final

from crdtpubsub._util import system
from crdtpubsub._util.version import VERSION
from crdtpubsub.cli.loss_warnings import only_losses_and_errors
from crdtpubsub.cli.options import EXITS, Parser
from crdtpubsub.cli.output import notify, prepare_streams

VERBS: Final = frozenset(
    {
        "backup", "bench", "channels", "demo", "doctor", "jobs", "keygen", "members", "node",
        "peers", "pub", "request", "sim", "sub", "top", "watch",
    }
)  # fmt: skip
"""Each command, which is also the name of its module."""

INTERRUPTED: Final = 130
"""128 + SIGINT: the exit code that a shell expects after Ctrl-C."""


EPILOG: Final = f"""\
examples:
  crdtpubsub sub room            in one terminal: print the messages of channel room
  crdtpubsub pub room hello      in another terminal: publish one
  crdtpubsub COMMAND --help      show what a command does, and its options

{EXITS}"""


def main_of_process() -> int:
    """Run the command that this process was started for. Other programs call `main`."""
    # The imported modules stay until the end, so no collection needs to search them for cycles,
    # also not at exit. That saves about 15 % of the CPU time of `pub` or `peers`.
    gc.freeze()
    return main()


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit code. See `EXITS`."""
    prepare_streams()
    try:
        try:
            with only_losses_and_errors():
                return _run(argv)
        finally:
            _flush_warnings()
            sys.stdout.flush()  # here, so that the handler below gets a write error
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as error:
        if not system.is_broken_pipe(error) and error.errno != errno.ENOSPC:
            raise
        # Python flushes stdout again at exit, which would fail again. So redirect it to /dev/null.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        # Report only a full disk. A broken pipe is normal: `| head` has read enough.
        if error.errno == errno.ENOSPC:
            notify(f"the output is incomplete: {error.strerror}")
        return 1


def _flush_warnings() -> None:
    """Drop the warnings that stderr rejects, as after `2>&1 | head`.

    They would stay in its buffer, and the failed flush at exit would change the exit code to 120.
    """
    try:
        sys.stderr.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())


def _run(argv: Sequence[str] | None) -> int:
    arguments = sys.argv[1:] if argv is None else argv
    if not arguments:
        _parser().print_help(sys.stderr)
        return 2
    parser = _parser(arguments[0])
    args, unknown = parser.parse_known_args(argv)
    # In `pub room --timeout 1 hello`, argparse leaves the optional DATA empty when it reaches the
    # option, and then reports `hello` as unknown. Use that word as DATA.
    lacks_data = "data" in args and args.data is None
    if lacks_data and len(unknown) == 1 and not unknown[0].startswith("-"):
        args.data = unknown.pop()
    if unknown:  # the command's own parser reports them, so that the usage is that of the command
        quotes = "" if unknown[0].startswith("-") else "; text with spaces needs quotes"
        args.verb.error(f"unrecognized arguments: {' '.join(unknown)}{quotes}")
    run: Callable[[argparse.Namespace], int] = args.run
    return run(args)


def _parser(first_argument: str = "") -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = Parser(
        prog="crdtpubsub",
        description="Publish/subscribe and presence for processes, without a broker. Without "
        "options, the commands join the nodes of this user on this host: try them in two "
        "terminals.",
        epilog=EPILOG,
    )
    parser.add_argument("--version", action="version", version=f"crdtpubsub {VERSION}")
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    for verb in _import_verbs(first_argument):
        verb.add_parser(verbs)
    return parser


def _import_verbs(first_argument: str) -> list[ModuleType]:
    """Import only the command that will run, or else all of them, in the order of `--help`."""
    if first_argument in VERBS:
        return [import_module(f"crdtpubsub.cli.{first_argument}")]
    # This must remain a statement: PyInstaller bundles only the modules that statements name.
    from crdtpubsub.cli import (  # noqa: PLC0415
        backup,
        bench,
        channels,
        demo,
        doctor,
        jobs,
        keygen,
        members,
        node,
        peers,
        pub,
        request,
        sim,
        sub,
        top,
        watch,
    )

    return [
        demo, node, sub, pub, request, members, channels, peers, watch, top, jobs, doctor, backup,
        bench, sim, keygen,
    ]  # fmt: skip


if __name__ == "__main__":
    sys.exit(main_of_process())
