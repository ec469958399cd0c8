"""`crdtpubsub sub`: print what is published to some channels."""

import argparse
import asyncio
import warnings
from typing import Final

from crdtpubsub import (
    Client,
    Exit,
    Message,
    Node,
    PayloadError,
    QueueFullError,
    Scope,
    Subscription,
)
from crdtpubsub._api.patterns import literal_wildcards
from crdtpubsub.cli.cluster_options import TIMEOUT_S
from crdtpubsub.cli.options import Subparsers, valid_name, whole
from crdtpubsub.cli.output import data_of, notify, print_json, printable
from crdtpubsub.cli.peer_waits import patience_s
from crdtpubsub.cli.peer_warnings import warn_if_alone
from crdtpubsub.cli.scopes import add_scope, joined_scope, warn_if_unopened
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb

ACKNOWLEDGED_S: Final = 0.3
"""A node acknowledges a received message within 250 ms."""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "sub", _run,
        summary="print the messages of channels",
        description="Print the messages of each CHANNEL until Ctrl-C. The command joins as a "
        "member without metadata, which your code may list or send requests to; to only look, pass "
        "--unlisted. The exit code is 1 if "
        "another node removes this subscriber from all its channels, or if fewer than --count "
        "messages arrive within --timeout.",
        examples="sub room\n"
        "sub news alerts --json\n"
        "sub --pattern 'orders.*'\n"
        "sub room --unlisted\n"
        "sub jobs --queue workers\n"
        "sub time --reply noon --count 1",
    )  # fmt: skip
    parser.add_argument("channels", metavar="CHANNEL", nargs="*", help="the name of a channel")
    parser.add_argument(
        "--pattern",
        action="append",
        type=valid_name,
        default=[],
        help="also print the messages of all channels that match PATTERN, in which * stands for "
        "any text. Quote PATTERN in a shell. Requests to those channels are not "
        "received. This option can be repeated",
    )
    parser.add_argument(
        "--id",
        type=valid_name,
        help="the id of this subscriber in member lists (default: a random id)",
    )
    parser.add_argument(
        "--unlisted",
        action="store_true",
        help="receive messages without appearing in the member list, like `subscribe(..., "
        "visible=False)`",
    )
    parser.add_argument(
        "--queue",
        type=valid_name,
        metavar="GROUP",
        help="join queue group GROUP: each message goes to one member of the group, and is "
        "finished once that has printed it",
    )
    answers = parser.add_mutually_exclusive_group()
    answers.add_argument("--reply", metavar="TEXT", help="answer each request with TEXT")
    answers.add_argument(
        "--echo", action="store_true", help="answer each request with the data of that request"
    )
    parser.add_argument(
        "--count",
        type=whole(1),
        metavar="N",
        help="stop after N messages. Further jobs and requests go to other members",
    )
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    if not args.channels and not args.pattern:
        args.verb.error("a CHANNEL or --pattern is required")
    if args.pattern and args.queue is not None:
        args.verb.error("--pattern cannot be combined with --queue")
    if {*args.pattern} & {*args.channels}:
        args.verb.error("--pattern cannot be combined with a CHANNEL of the same name")
    if not args.channels and (args.echo or args.reply is not None):
        args.verb.error("--reply and --echo need a CHANNEL: a pattern receives no requests")
    async with joined_scope(session) as scope, _subscribe(scope, args) as subscription:
        node = scope.node
        client = subscription.client
        names = ", ".join([*args.channels, *args.pattern])
        group = f" as one of {args.queue}" if args.queue else ""
        notify(f"sub: {client.id} is in {names}{group}, on {node.endpoint}")
        wait_s = min(patience_s(args), TIMEOUT_S)  # the default timeout, or a shorter --timeout

        def warn_of_no_publisher() -> None:
            """Warn if no other node has answered, or if none has opened the scope."""
            warn_if_alone(node, session, wait_s)
            warn_if_unopened(scope, session)

        check = asyncio.get_running_loop().call_later(wait_s, warn_of_no_publisher)
        try:
            async with asyncio.timeout(args.timeout):
                return await _read(client, args)
        except TimeoutError:
            warn_if_alone(node, session, wait_s)
            raise TimeoutError(f"stopped after --timeout, {args.timeout:g} s") from None
        finally:
            check.cancel()
            if client.dropped:
                notify(f"sub: {client.dropped} messages were lost")


def _subscribe(scope: Node | Scope, args: argparse.Namespace) -> Subscription:
    """Subscribe, and print the warnings about wildcards in the terms of the command line."""
    # `subscribe` warns of wildcards that it takes literally, such as the channel `orders.*`, but
    # its advice is for Python code. The loop below prints those warnings with --pattern instead.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        subscription = scope.subscribe(
            *args.channels,
            id=args.id,
            queue=args.queue,
            pattern=args.pattern,
            visible=not args.unlisted,
            overflow="drop_oldest",  # an observer must not slow the publishers
            prefetch=None if args.count is None else 0,
        )
    for problem, meant in literal_wildcards(args.channels, args.pattern):
        notify(f"sub: {problem}; use --pattern {meant!r}")
    return subscription


async def _read(client: Client, args: argparse.Namespace) -> int:
    """Print each message, and each `Exit`, the notice of a removal. Return the exit code."""
    received = 0
    has_warned = False
    async for item in client:
        if client.dropped and not has_warned:
            has_warned = True
            notify("sub: messages arrive faster than they are printed, and the oldest are dropped")
        _show(item, args)
        if isinstance(item, Message):
            received += 1
            _answer(item, args)
        if args.count is not None and received >= args.count:
            await client.close()  # further jobs go to other workers
            await asyncio.sleep(ACKNOWLEDGED_S)  # let the acknowledgement reach the publisher
            if args.echo or args.reply is not None:
                # Wait until the last reply has reached its caller.
                await client.node.drain(timeout=patience_s(args, client.node))
            return 0
        if isinstance(item, Exit) and not client.channels:
            return 1  # the client was removed from its last channel
    return 1  # the client was closed


def _answer(message: Message, args: argparse.Namespace) -> None:
    if not message.wants_reply or not (args.echo or args.reply is not None):
        return
    try:
        message.reply(message.data if args.echo else args.reply)
    except (PayloadError, QueueFullError) as error:
        notify(f"sub: cannot answer a request: {error}")


def _show(item: Message | Exit, args: argparse.Namespace) -> None:
    group = {"group": args.queue} if args.queue else {}
    if isinstance(item, Exit):
        if args.json:
            print_json({"channel": item.channel, "exit": item.reason, **group})
        else:
            notify(f"sub: another node ended the membership in {item.channel}: {item.reason}")
        return
    data = data_of(item)
    if args.json:
        record = {"channel": item.channel, "data": data, "sender": item.sender}
        asks = {"wants_reply": True} if item.wants_reply else {}
        print_json({**record, "headers": dict(item.headers), **group, **asks})
    else:
        has_one_channel = len(args.channels) == 1 and not args.pattern
        prefix = "" if has_one_channel else f"{printable(item.channel)}: "
        print(prefix + printable(data), flush=True)
