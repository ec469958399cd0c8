"""`crdtpubsub watch`: print the members of a channel, and then every change."""

from collections.abc import Mapping
from typing import Final

from crdtpubsub import ConfigError, Member, NodeId, Snapshot
from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import meta_of, plural, print_json, print_line, printable
from crdtpubsub.cli.peer_waits import wait_for_peers
from crdtpubsub.cli.scopes import add_scope, joined_scope, warn_if_unopened
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb

NAMES_MAX: Final = 4096
"""The limit of the cache of node names.

When a node ends, it is no longer a peer by the time that the leaves of its members are printed. The
cache still has its name.
"""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "watch", _run,
        summary="print joins and leaves as they happen",
        description="Print the members of CHANNEL (or of all channels), and then every change "
        "until Ctrl-C. A line begins with + if a member joined, with - if a member left, and with "
        "~ if a member's metadata changed. A line with = begins a complete new member list, which "
        "replaces everything printed before.",
        examples="watch room\nwatch --prefix game- --json",
    )  # fmt: skip
    parser.add_argument(
        "channel",
        metavar="CHANNEL",
        nargs="?",
        help="the name of the channel (default: all channels)",
    )
    parser.add_argument("--prefix", help="watch all channels that begin with PREFIX")
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    if args.channel is not None and args.prefix is not None:
        raise ConfigError("CHANNEL and --prefix cannot be combined")
    names: dict[NodeId, str] = {}
    async with joined_scope(session, lists_channels=args.channel is None) as scope:
        node = scope.node
        # Learn the existing members first, or they would be printed as joins. With `needed=False`,
        # the command only warns if no other node answers.
        await wait_for_peers(node, session, needed=False)
        warn_if_unopened(scope, session)  # if no peer has this scope, its name is probably misspelt
        async for item in scope.watch(args.channel, prefix=args.prefix):
            if len(names) > NAMES_MAX:
                names.clear()
            names |= {peer.node: peer.name for peer in node.peers()}
            if isinstance(item, Snapshot):
                if args.json:
                    print_json({"event": "snapshot", "members": len(item.members)})
                else:
                    print_line(f"= {plural(len(item.members), 'member')}")
                _show(names, "present", item.members, "snapshot", as_json=args.json)
                continue
            for event in ("joined", "left", "updated"):  # a change has a tuple of members for each
                _show(names, event, getattr(item, event), str(item.cause), as_json=args.json)
    return 1  # the watch ends only if the node closes; Ctrl-C and SIGTERM cancel this task instead


def _show(
    names: Mapping[NodeId, str],
    event: str,
    members: tuple[Member, ...],
    cause: str,
    *,
    as_json: bool,
) -> None:
    for member in members:
        name = names.get(member.node)
        meta = meta_of(member)
        if as_json:
            record = {"event": event, "cause": cause, "channel": member.channel, "id": member.id}
            print_json(
                {**record, "node": member.node, "name": name, "group": member.group, "meta": meta}
            )
            continue
        sign = {"joined": "+", "left": "-", "updated": "~"}.get(event, " ")
        # Show only an unusual cause, such as `node_down`. `op` is an ordinary change.
        why = f"  ({cause})" if cause not in ("op", "snapshot") else ""
        group = f"  [{member.group}]" if member.group else ""
        details = "" if meta is None else f"  {printable(meta)}"
        where = name or member.node[:8]
        print_line(f"{sign} {member.channel}: {member.id} on {where}{group}{details}{why}")
