"""The nodes that a peer has hidden, and that this node has never admitted.

They may have unknown members: a removal may miss those, and an election may have its leader there.
"""

from typing import Final

from crdtpubsub._protocol.wire.messages import NodeInfo
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId

HIDDEN_STRANGERS_MAX: Final = 1024


class HiddenStrangers:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._entries: dict[NodeId, tuple[NodeInfo, float]] = {}

    def infos(self) -> list[NodeInfo]:
        """Return a copy. Needs no lock."""
        return [info for info, _until in [*self._entries.values()]]

    def add(self, info: NodeInfo, now: float) -> None:
        if len(self._entries) < HIDDEN_STRANGERS_MAX:
            self._entries.setdefault(info.node, (info, now + self._config.forget_after_s))

    def forget(self, node_id: NodeId) -> None:
        self._entries.pop(node_id, None)

    def forget_at(self, endpoint: str) -> None:
        for info in self.infos():
            if info.endpoint == endpoint:
                self.forget(info.node)

    def forget_soon_at(self, endpoint: str, now: float) -> None:
        for info, until in self._entries.values():
            if info.endpoint == endpoint:
                self._entries[info.node] = info, min(until, now + self._config.resume_s)

    def expire(self, now: float) -> None:
        for info, until in [*self._entries.values()]:
            if now >= until:
                self.forget(info.node)
