"""`crdtpubsub bench`: measure messages per second between two processes on this machine.

Both processes run `bench_child.py`, and print their reports as lines of JSON:

    the receiver   {endpoint} first, then {received} repeatedly, and {at, received, disordered} last
    the sender     {connected} first, and {at, refused} once it has published all messages

`at` is the time of the first publication for the sender, and of the last arrival for the receiver.
Both read the same monotonic clock. `disordered` counts the messages that were out of sequence.
"""

import argparse
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from crdtpubsub._util import system
from crdtpubsub.cli.options import Subparsers, verb_parser, whole
from crdtpubsub.cli.output import notify, print_json
from crdtpubsub.cli.progress import Bar


def add_parser(subparsers: Subparsers) -> None:
    parser = verb_parser(
        subparsers,
        "bench",
        summary="measure messages per second between two processes on this machine",
        description="Start two nodes on loopback. One publishes, and the other reads and checks "
        "every message. The exit code is 1 if a message is lost or arrives out of order.",
        examples="bench\nbench --messages 20000 --size 4096 --output bench.json",
    )
    parser.add_argument(
        "--messages", type=whole(1, 100_000_000), default=100_000, metavar="N",
        help="number of messages (default: 100000)",
    )  # fmt: skip
    parser.add_argument(
        "--size", type=whole(8, 16 * 1024 * 1024 - 64), default=128, metavar="BYTES",
        help="size of each message in bytes, 8 to 16777152, which is nearly 16 MiB (default: 128)",
    )  # fmt: skip
    parser.add_argument("--json", action="store_true", help="print the result as a JSON object")
    parser.add_argument(
        "--output", type=Path, metavar="FILE", help="also write the JSON object to FILE"
    )
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Measure once; return 0 if every message arrived in order."""
    if args.output is not None and not args.output.absolute().parent.is_dir():
        notify(
            f"bench: the directory of --output {args.output} does not exist; nothing was measured"
        )
        return 2
    options = {"cluster": f"bench-{os.getpid()}", "messages": args.messages}
    with ExitStack() as stack:
        receiver = stack.enter_context(_BenchProcess(options))
        endpoint = receiver.read_report()["endpoint"]
        sender = stack.enter_context(
            _BenchProcess({**options, "size_bytes": args.size, "endpoint": endpoint})
        )
        sender.read_report()  # notices a sender that fails before it has connected
        with Bar("messages", args.messages) as bar:
            result = receiver.read_report()
            while "at" not in result:  # only the last report has a time
                bar.at(result["received"])
                result = receiver.read_report()
        sent = sender.read_report()
    lost = args.messages - result["received"]
    took_s = result["at"] - sent["at"]
    rate = result["received"] / took_s if result["received"] else 0.0
    record = {
        "messages": args.messages,
        "size_bytes": args.size,
        "seconds": round(took_s, 4),
        "messages_per_s": round(rate),
        "bytes_per_s": round(rate * args.size),
        "lost": lost,
        "refused": sent["refused"],
        "disordered": result["disordered"],
    }
    failed = bool(lost or result["disordered"])
    if args.output is not None:
        try:
            args.output.write_text(json.dumps(record) + "\n", "utf-8")
        except OSError as error:
            notify(f"bench: --output: {error}")
            failed = True
    if args.json:
        print_json(record)
    else:
        print(
            f"{args.messages:,} messages of {args.size} B from one process to another: "
            f"{rate:,.0f} msgs/sec ~ {rate * args.size / 2**20:.2f} MiB/sec, {lost} lost"
        )
    return 1 if failed else 0


class _BenchProcess:
    """The receiver or, with the option `endpoint`, the sender. It exits when its stdin closes."""

    def __init__(self, options: dict[str, object]) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - the program is this package
            [sys.executable, "-m", "crdtpubsub.cli.bench_child", json.dumps(options)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            # These two keep Ctrl-C from the child, on POSIX and on Windows. `__exit__` ends it.
            start_new_session=True,
            creationflags=system.NEW_GROUP_FLAGS,
        )

    def read_report(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            notify("bench: a process of the benchmark exited early")
            raise SystemExit(1)
        report: dict[str, Any] = json.loads(line)
        return report

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self._process.kill()
        self._process.communicate()  # closes its stdin, and waits for its exit
