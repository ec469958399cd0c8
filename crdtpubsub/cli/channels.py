"""`crdtpubsub channels`: list all channels and the number of their members."""

from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import notify, print_json, table
from crdtpubsub.cli.peer_waits import wait_for_peers
from crdtpubsub.cli.peer_warnings import warn_of_omitted
from crdtpubsub.cli.scopes import add_scope, joined_scope, scope_hint
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "channels", _run,
        summary="list the channels and their member counts",
        description="List every channel that has a member, and every empty channel that a program "
        "has created with `add_channel`. The exit code is 1 if no other node answers.",
        examples="channels\nchannels game-\nchannels --scope games",
    )  # fmt: skip
    parser.add_argument(
        "prefix",
        metavar="PREFIX",
        nargs="?",
        default="",
        help="list only channels that begin with PREFIX",
    )
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    # Join the cluster as a full node: a sharded one would not know the channels of its peers.
    async with joined_scope(session, lists_channels=True) as scope:
        await wait_for_peers(scope.node, session)
        warn_of_omitted(scope.node)
        counts = [(channel, scope.count(channel)) for channel in scope.channels(args.prefix)]
        hint = scope_hint(scope, args)
    if args.json:
        for channel, members in counts:
            print_json({"channel": channel, "members": members})
    elif not counts:
        which = f"no channel begins with {args.prefix!r}" if args.prefix else "there is no channel"
        notify(f"channels: {which}{hint}")
    else:
        table(("channel", "members"), counts)
    return 0
