"""`crdtpubsub node`: run a node without members, as a seed for others, and print its events."""

from dataclasses import asdict

from crdtpubsub import LimitReached, Notice
from crdtpubsub.cli.loss_warnings import show_all_warnings
from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import print_json, print_line, printable
from crdtpubsub.cli.session import Session, make_node, warn_of_address
from crdtpubsub.cli.verbs import add_verb


def add_parser(subparsers: Subparsers) -> None:
    add_verb(
        subparsers, "node", _run,
        summary="run a node that joins no channel, and print the cluster's events",
        description="Run a node until Ctrl-C or SIGTERM. Other nodes can use it as a seed that is "
        "always there. The command prints the node's address, and then every event that "
        "`Node.events` yields, such as the arrival of another node. It saves the lasting channels "
        "of the default scope; with an address, only if CRDTPUBSUB_STATE_DIR names a directory. "
        "It also adopts, saves and takes up the jobs of all queue groups of that scope.",
        examples="node\nnode --bind tcp://127.0.0.1:7400\n"
        "node --bind tcp://0.0.0.0:7400 --advertise tcp://10.0.0.5:7400 --secret-file key",
    )  # fmt: skip


async def _run(session: Session) -> int:
    args = session.args
    show_all_warnings()  # it is a service, with a log
    node = make_node(session)
    notices = node.events()  # before the node starts, so that no event is missed
    async with node:
        warn_of_address(node, session)
        if args.json:
            record = {"event": "Started", "node": node.id, "name": node.name}
            print_json({**record, "endpoint": node.endpoint})
        else:
            print_line(f"node {node.name} ({node.id[:8]}) on {node.endpoint}")
        async for notice in notices:
            _show(notice, as_json=args.json)
    return 1  # the events end only if the node closes; Ctrl-C and SIGTERM cancel this task instead


def _show(notice: Notice, *, as_json: bool) -> None:
    event = type(notice).__name__
    fields = asdict(notice)
    if isinstance(notice, LimitReached):  # its explanation is a property, which `asdict` omits
        fields["about"] = notice.about
    if as_json:
        print_json({"event": event, **fields})
        return
    if node_id := fields.get("node"):
        fields["node"] = node_id[:8]
    print_line(" ".join([event, *(f"{key}={printable(value)}" for key, value in fields.items())]))
