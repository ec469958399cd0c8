"""Registers and runs the commands that join a cluster.

A *verb* is a command, such as `pub`. `add_verb` registers its coroutine. `run_verb` calls that with
a new `Session`, and turns errors and signals into exit codes.
"""

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Coroutine

from crdtpubsub import BindError, ConfigError, CrdtPubSubError, InvalidNameError
from crdtpubsub._transport.options import is_port_taken
from crdtpubsub._util import system
from crdtpubsub._util.spelling import spelling
from crdtpubsub.cli.cluster_options import (
    add_options,
    service_bind,
)
from crdtpubsub.cli.options import EXITS, Subparsers, verb_parser
from crdtpubsub.cli.output import notify
from crdtpubsub.cli.session import Session

Verb = Callable[[Session], Coroutine[None, None, int]]


def add_verb(
    subparsers: Subparsers, name: str, verb: Verb, *, summary: str, description: str, examples: str
) -> argparse.ArgumentParser:
    """Add a command that joins a cluster, with the options that all of them have."""
    parser = verb_parser(
        subparsers,
        name,
        summary=summary,
        description=description,
        examples=examples,
        exits=f"{EXITS}, 0 SIGTERM",
    )
    add_options(parser)
    parser.add_argument(
        "--json", action="store_true",
        help="print one JSON object per line. Bytes are printed as {\"base64\": ...}, and NaN as "
        "null",
    )  # fmt: skip
    parser.set_defaults(run=lambda args: run_verb(name, verb, args))
    return parser


def run_verb(name: str, verb: Verb, args: argparse.Namespace) -> int:
    """Run a command, and return its exit code; print an error as one sentence to stderr."""
    session = Session(name, args)
    try:
        with spelling(session.spelling):
            return asyncio.run(_ended_by_sigterm(verb(session)))
    except BindError as error:
        notify(f"{name}: {error}{'' if args.bind else _port_taken_hint(error)}")
        return 1
    except (CrdtPubSubError, TimeoutError) as error:
        notify(f"{name}: {error}")
        return 2 if isinstance(error, ConfigError | InvalidNameError) else 1


def _port_taken_hint(error: BindError) -> str:
    """Explain a taken port in a container, whose environment names the port of the service."""
    if not is_port_taken(error) or service_bind() is None:
        return ""
    host = error.endpoint.rpartition(":")[0]
    return f". A running service may use it; add --bind '{host}:*'"


async def _ended_by_sigterm(work: Awaitable[int]) -> int:
    """Run `work`; on SIGTERM or SIGHUP, cancel it and return exit code 0.

    A closing terminal sends SIGHUP. Without a clean leave, peers would declare this node down.
    """
    loop = asyncio.get_running_loop()
    loop.slow_callback_duration = 60.0  # no `-X dev` warnings on a busy machine
    task = asyncio.ensure_future(work)
    signalled = False

    def leave() -> None:
        nonlocal signalled
        signalled = True
        task.cancel()

    system.on_termination(loop, leave)
    try:
        return await task
    except asyncio.CancelledError:
        if signalled:
            return 0
        raise
