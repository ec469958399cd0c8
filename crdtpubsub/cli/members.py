"""`crdtpubsub members`: list the members of a channel, on all nodes."""

import argparse
from typing import Final

from crdtpubsub import Member, Node, Scope
from crdtpubsub._api.for_integrations import known_members, with_round_trips
from crdtpubsub.cli.down_members import DownNode, fetch_down_nodes
from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import meta_of, notify, print_json, table
from crdtpubsub.cli.peer_waits import patience_s, wait_for_peers
from crdtpubsub.cli.peer_warnings import omitted_nodes, warn_of_omitted
from crdtpubsub.cli.scopes import add_scope, joined_scope, scope_hint
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb

COLUMNS: Final = ("member", "node", "node id", "queue", "meta", "reachable")

FETCH_S: Final = 1.0
"""The owners in a sharded scope get this long to send their members, even after `--timeout`."""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "members", _run,
        summary="list the members of a channel, on all nodes",
        description="List the members of CHANNEL, on all nodes. The exit code is 1 if no other "
        "node answers.",
        examples="members room\nmembers room --down --json",
    )  # fmt: skip
    parser.add_argument("channel", metavar="CHANNEL", help="the name of the channel")
    parser.add_argument(
        "--down", action="store_true",
        help="also list the members of unreachable nodes. The command fetches them from the other "
        "nodes, and warns if none of those has the complete list",
    )  # fmt: skip
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    async with joined_scope(session) as scope:
        node = scope.node
        remaining_s = await wait_for_peers(node, session)  # what remains of --timeout
        if not args.down:
            warn_of_omitted(node)
        fetch_s = with_round_trips(node, FETCH_S)
        members = await _own_list(scope, args, round(max(remaining_s, fetch_s), 1))
        names = {peer.node: peer.name for peer in node.peers()}
        if args.down:
            down_nodes = await fetch_down_nodes(
                scope, args.channel, max(patience_s(args, node), fetch_s)
            )
            _warn_of_unknown(node, down_nodes)
            names |= {down.info.node: down.info.name for down in down_nodes}
            members = _merged(members, down_nodes)
        hint = scope_hint(scope, args)
    if args.json:
        for member in members:
            print_json(
                {
                    "channel": member.channel,
                    "id": member.id,
                    "node": member.node,
                    "name": names.get(member.node),
                    "group": member.group,
                    "meta": meta_of(member),
                    "down": member.down,
                }
            )
    elif not members:
        notify(f"members: {args.channel!r} has no members{hint}")
    else:
        table(COLUMNS, [_row(member, names.get(member.node, "?")) for member in members])
    return 0


async def _own_list(
    scope: Node | Scope, args: argparse.Namespace, timeout_s: float
) -> list[Member]:
    """Return the members that the command's own node has."""
    try:
        # In a sharded scope, `wait_for` first fetches the members from their owners. With a count
        # of 0 it waits for nothing else, so in a full scope it returns at once.
        await scope.wait_for(args.channel, count=0, timeout=timeout_s)
    except TimeoutError as error:
        if not args.down:
            raise
        notify(f"members: {error}")
        return known_members(scope, args.channel)
    return [*scope.members(args.channel, include_down=args.down)]


def _merged(members: list[Member], down_nodes: list[DownNode]) -> list[Member]:
    """Add the members of the down nodes, sorted as `Node.members` does."""
    fetched = [member for down in down_nodes for member in down.members]
    by_key = {(member.node, member.id): member for member in (*members, *fetched)}
    return [by_key[key] for key in sorted(by_key)]


def _warn_of_unknown(node: Node, down_nodes: list[DownNode]) -> None:
    """Name the nodes that do not answer, unless another node has sent all their members."""
    known = {down.info.endpoint for down in down_nodes if down.is_whole}
    for endpoint, description in omitted_nodes(node).items():
        if endpoint not in known:
            notify(
                f"{description} does not answer, and no other node can list its members, so the "
                "result may be incomplete"
            )


def _row(member: Member, node_name: str) -> list[object]:
    """Return the cells of a member, in the order of `COLUMNS`."""
    meta = meta_of(member)
    shown_meta = "" if meta is None else meta
    reachable = "no" if member.down else "yes"
    return [member.id, node_name, member.node[:8], member.group, shown_meta, reachable]
