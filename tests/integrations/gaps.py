"""Makes a node report a gap, without the seconds that a real pause takes."""

from crdtpubsub import Node, SyncNode
from crdtpubsub._protocol.engine.effects import GapCause
from tests.support.internals import core_of


def signal_gap(
    node: Node | SyncNode,
    cause: GapCause = GapCause.PAUSE,
    clients: dict[str, list[str]] | None = None,
) -> None:
    core = core_of(node)
    core.transaction(core.clients.signal_gap, lambda _: None, cause, clients)
