"""Makes a node report a gap, without the seconds that a real pause takes."""

from crdtpubsub import Node, SyncNode
from crdtpubsub._protocol.engine.effects import GapCause


def signal_gap(
    node: Node | SyncNode,
    cause: GapCause = GapCause.PAUSE,
    clients: dict[str, list[str]] | None = None,
) -> None:
    core = (node._node if isinstance(node, SyncNode) else node)._runtime.core
    core.transaction(core.clients.signal_gap, lambda _: None, cause, clients)
