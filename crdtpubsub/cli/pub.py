"""`crdtpubsub pub`: publish one message, or one for each line of stdin.

The command starts a new node, which knows no members yet. So within `--timeout` it waits

1. for the first connection to another node;
2. until the nodes that it has found have named the channel's queue groups;
3. if necessary, until the channel has a *reader*: any subscriber, listed or not, or a remembered
   queue group.

A message is confirmed, unless it is a job that may have to wait for a worker: a timeout would
withdraw that. The node drains instead, which passes the job to another node, or saves it.

`patience_s` returns `--timeout` or its default. `poll(condition, until)` waits for a condition, and
returns False if the time `until` comes first.
"""

import argparse
from typing import Final

from crdtpubsub import (
    ConfigError,
    Node,
    Outcome,
    PayloadError,
    PayloadTooLargeError,
    QueueFullError,
    Receipt,
    Scope,
)
from crdtpubsub._api.for_integrations.access import name_of, runtime_of
from crdtpubsub._api.for_integrations.starting import confirmed, finds_peers, knows_groups
from crdtpubsub._util import system
from crdtpubsub._util.text import trim
from crdtpubsub.cli import stdin
from crdtpubsub.cli.cluster_options import expects_peers
from crdtpubsub.cli.options import Subparsers, valid_name
from crdtpubsub.cli.output import notify, plural, print_json, print_line
from crdtpubsub.cli.payload import add_data, input_bytes_max, payload, read_message
from crdtpubsub.cli.peer_waits import patience_s, poll, wait_for_link
from crdtpubsub.cli.peer_warnings import warn_of_unresponsive
from crdtpubsub.cli.progress import Bar
from crdtpubsub.cli.scopes import add_scope, joined_scope
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb
from crdtpubsub.names import check_channel

SHOW_EVERY: Final = 500  # the number of lines between two updates of the progress bar


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "pub", _run,
        summary="publish a message to a channel",
        description="Publish a message to all members of CHANNEL, and wait until their nodes have "
        "acknowledged it. A job for which no worker is free waits on another node, or else on the "
        "disk. The exit code is 1 if the channel has no member and no queue group within "
        "--timeout, or if a node does not accept the message.",
        examples="pub room hello\n"
        "pub room '{\"price\": 3}' --parse\n"
        "pub room < picture.png\n"
        "pub mail ann@example.com --queue senders\n"
        "pub room --lines < words.txt",
    )  # fmt: skip
    parser.add_argument("channel", metavar="CHANNEL", help="the name of the channel")
    add_data(parser)
    parser.add_argument(
        "--key", metavar="KEY",
        help="send the message to only one member, chosen by KEY, so that messages with the same "
        "KEY go to the same member. If the channel has queue groups, one member of each group is "
        "chosen",
    )  # fmt: skip
    parser.add_argument(
        "--queue", type=valid_name, metavar="GROUP",
        help="also give the message to queue group GROUP if that has no worker. The job then waits "
        "for one without a time limit",
    )  # fmt: skip
    parser.add_argument(
        "--lines", action="store_true",
        help="publish each line of stdin as a message, in order, and wait for the "
        "acknowledgements at the end. The command stops at the first line that cannot be "
        "published. With --parse, it skips blank lines",
    )  # fmt: skip
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    if args.lines and args.data not in (None, "-"):
        raise ConfigError("--lines reads stdin, and cannot be combined with DATA")
    data = None if args.lines else await read_message(args)
    async with joined_scope(session) as scope:
        node = scope.node
        channel = check_channel(args.channel)
        until = 0.0
        if args.queue is None or expects_peers(args) or await finds_peers(node):
            until = await wait_for_link(node, args)  # step 1
        await poll(lambda: knows_groups(scope, channel), until)  # step 2
        unresponsive_count = warn_of_unresponsive(node)
        if args.lines:
            await _wait_for_readers(scope, args, channel, until)
            exit_code = await _lines(scope, args)
        else:
            receipt = await _publish_when_read(scope, args, channel, data, until)
            exit_code = await _report(node, args, receipt)
        if exit_code == 0 and unresponsive_count > 0:  # their members may have missed it
            return 1
        return exit_code


async def _publish_when_read(
    scope: Node | Scope, args: argparse.Namespace, channel: str, data: object, until: float
) -> Receipt:
    """Publish at once. If that finds no member, wait for one, and publish again."""
    # While a node is still discovering its peers, it keeps each message for those that it finds
    # later. They would get both attempts, so such a node skips the first.
    if not runtime_of(scope).lookups.is_discovering():
        receipt = await _publish(scope, args, data)
        if receipt.owners or receipt.groups:  # the message went to some node or queue group
            return receipt
    await _wait_for_readers(scope, args, channel, until)
    return await _publish(scope, args, data)


async def _wait_for_readers(
    scope: Node | Scope, args: argparse.Namespace, channel: str, until: float
) -> None:
    if not await poll(lambda: _has_readers(scope, channel) or _may_wait(scope, args), until):
        raise TimeoutError(f"{channel!r} had no members within {patience_s(args, scope.node):g} s")


async def _publish(scope: Node | Scope, args: argparse.Namespace, data: object) -> Receipt:
    headers = dict(args.header)
    if _may_wait(scope, args):
        return await scope.publish(
            args.channel, data, key=args.key, headers=headers, queue=args.queue
        )
    confirm_s = patience_s(args, scope.node)
    if args.key is not None:
        return await scope.publish(
            args.channel, data, key=args.key, headers=headers, confirm=confirm_s
        )
    # Like `publish(confirm=...)`, but it does not wait for the member lists of new peers. Each peer
    # looks up its own clients, and answers with their number.
    return await confirmed(scope, args.channel, data, confirm_s, headers)


def _has_readers(scope: Node | Scope, channel: str) -> bool:
    """Return whether the channel has subscribers, including invisible and pattern ones."""
    return runtime_of(scope).lookups.has_receivers(name_of(scope), channel)


def _may_wait(scope: Node | Scope, args: argparse.Namespace) -> bool:
    """Return whether the message becomes a job that no worker may take at once."""
    lookups = runtime_of(scope).lookups
    return args.queue is not None or lookups.jobs_may_wait(name_of(scope), args.channel)


async def _lines(scope: Node | Scope, args: argparse.Namespace) -> int:
    """Publish the lines in order; `drain` raises an error if some did not arrive.

    Stop at the first line that cannot be published.
    """
    sent = refused = blank = 0
    headers = dict(args.header)
    failure: ConfigError | PayloadError | PayloadTooLargeError | QueueFullError | None = None
    stdin.invite(f"type messages, one per line; {system.END_OF_INPUT} ends the input")
    with Bar("published") as bar:
        try:
            async for line in stdin.lines(input_bytes_max(args)):
                if args.parse and not trim(line.decode(errors="replace")):
                    blank += 1
                    continue
                data = payload(line, parse=args.parse)
                receipt = await scope.publish(
                    args.channel, data, key=args.key, headers=headers, queue=args.queue
                )
                sent += 1
                outcomes = (*receipt.owners.values(), *receipt.groups.values())
                if not outcomes or any(outcome.refused for outcome in outcomes):
                    refused += 1
                if sent % SHOW_EVERY == 0:
                    bar.at(sent)
        except (ConfigError, PayloadError, PayloadTooLargeError, QueueFullError) as error:
            failure = error
    if failure is not None:
        notify(f"pub: line {sent + blank + 1}: {failure}; only the lines before it were published")
    await scope.node.drain(timeout=patience_s(args, scope.node))
    if args.json:
        print_json({"channel": args.channel, "published": sent, "refused": refused})
    else:
        print_line(f"published {sent} messages to {args.channel}, {refused} refused by a node")
    if failure is not None:
        return 2 if isinstance(failure, ConfigError) else 1
    return 1 if refused else 0


def _is_failure(outcome: Outcome) -> bool:
    return outcome.refused or outcome == Outcome.UNKNOWN


async def _report(node: Node, args: argparse.Namespace, receipt: Receipt) -> int:
    """Print the receipt, and return the exit code."""
    names = {peer.node: peer.name for peer in node.peers()}
    failed = {owner: outcome for owner, outcome in receipt.owners.items() if _is_failure(outcome)}
    missed = {group: outcome for group, outcome in receipt.groups.items() if _is_failure(outcome)}
    queued = [group for group, outcome in receipt.groups.items() if outcome is Outcome.QUEUED]
    if queued:
        await node.drain(timeout=patience_s(args, node))  # it raises if a receiver lacks anything
    if args.json:
        owners = {node_id: str(outcome) for node_id, outcome in sorted(receipt.owners.items())}
        groups = {group: str(outcome) for group, outcome in sorted(receipt.groups.items())}
        record = {"channel": args.channel, "members": receipt.members, "owners": owners}
        print_json({**record, "groups": groups})
    elif queued:
        print_line(f"{args.channel}: queued for {', '.join(sorted(queued))}")
    else:
        print_line(f"{args.channel}: delivered to {plural(receipt.members, 'client')}")
    # A receipt can be complete despite `failed`: a node refuses if its members have just left.
    if receipt.complete or (queued and not (failed or missed)):
        return 0
    for node_id, outcome in sorted(failed.items()):
        notify(f"pub: node {names.get(node_id, node_id[:8])}: {outcome}")
    for group, outcome in sorted(missed.items()):
        notify(f"pub: queue group {group}: {outcome}")
    if receipt.members and not (failed or missed):
        # Some clients of one node have refused the message, or it is held for a hidden node. This
        # raises an error that names the node, which the command then prints.
        receipt.check()
    return 1
