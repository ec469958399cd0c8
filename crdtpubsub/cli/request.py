"""`crdtpubsub request`: send a request to one member of a channel, and print the answer."""

from typing import Final

from crdtpubsub import NoMembersError
from crdtpubsub._util.system import monotonic
from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import data_of, print_json, printable
from crdtpubsub.cli.payload import add_data, read_message
from crdtpubsub.cli.peer_waits import wait_for_link
from crdtpubsub.cli.scopes import add_scope, joined_scope
from crdtpubsub.cli.session import Session
from crdtpubsub.cli.verbs import add_verb

REQUEST_MIN_S: Final = 0.05
"""The request gets this long, even if connecting has used up `--timeout`."""


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "request", _run,
        summary="send a request to one member of a channel, and print the answer",
        description="Send a request to one member of CHANNEL, and print the answer. The exit code "
        "is 1 if the channel has no members, or if no member answers within --timeout. To try it, "
        "run `crdtpubsub sub CHANNEL --reply TEXT` in another terminal.",
        examples="request time 'what time is it?'\nrequest sums '[1, 2]' --parse --timeout 30",
    )  # fmt: skip
    parser.add_argument("channel", metavar="CHANNEL", help="the name of the channel")
    add_data(parser)
    parser.add_argument(
        "--key",
        metavar="KEY",
        help="choose the member by KEY, so that requests with the same KEY go to the same member",
    )
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    data = await read_message(args)
    async with joined_scope(session) as scope:
        node = scope.node
        until = await wait_for_link(node, args)  # the first connection to another node
        remaining_s = max(REQUEST_MIN_S, round(until - monotonic(), 1))
        headers = dict(args.header)
        try:
            answer = await scope.request(
                args.channel, data, timeout=remaining_s, key=args.key, headers=headers
            )
        except NoMembersError:
            # The library's error says "no member on a reachable node". Use simpler words if the
            # channel lists no members. `wait_for` returns them, also in a sharded scope.
            members = await scope.wait_for(args.channel, count=0, timeout=remaining_s)
            if members:
                raise
            raise NoMembersError(f"{args.channel!r} has no members; nothing was sent") from None
        names = {peer.node: peer.name for peer in node.peers()}
    reply = data_of(answer)
    if args.json:
        source = {"channel": args.channel, "node": answer.sender, "name": names.get(answer.sender)}
        print_json({**source, "data": reply, "headers": dict(answer.headers)})
    else:
        print(printable(reply), flush=True)
    return 0
