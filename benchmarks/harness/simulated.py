"""Simulated clusters, of more nodes than a machine has cores for.

The production engine and codec run, so byte counts are real. Time is simulated, so the results
say nothing about CPU use or latency on a real network.
"""

from typing import Any, ClassVar, Final

from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim import World
from crdtpubsub.sim.checks import Checks
from crdtpubsub.sim.process import Process, SimulatedLink

QUIET_AFTER_S: Final = 12.0
"""Nodes may still gossip about cluster formation for this long."""
MET_S: Final = 120.0


class Counting(World):
    """A world that counts the bytes of its frames."""

    sent_bytes = 0
    outbox_bytes_max = Config().outbox_bytes_max  # repairs after an overflow would be counted

    def send(self, link: SimulatedLink, data: bytes) -> None:
        self.sent_bytes += len(data)
        super().send(link, data)

    def met(self) -> bool:
        """Return whether every node sees all other nodes as alive."""
        others = len(self.slots) - 1
        return all(
            sum(str(peer.state) == "alive" for peer in process.engine.peers()) >= others
            for process in self.slots
        )


class Trusting(Checks):
    """Skips the checks after each step, which are expensive with a thousand nodes."""

    def after(self, *_: object, **__: object) -> None:
        """See `Checks`."""


class Crowd(Counting):
    """A world without checks after each step."""

    checked_by = Trusting
    process_type: ClassVar[type[Process]] = Process

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        process = self.process_type(self, index, node, **options)
        # That check visits every peer after each step: a third of the CPU time with 20 nodes.
        process.engine.check_caches = lambda: None  # type: ignore[method-assign]
        return process
