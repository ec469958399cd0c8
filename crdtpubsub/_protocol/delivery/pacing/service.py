"""`Pacing`: assembles the parts, and passes them records and timers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.jobs.job import size_of
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.pacing.granter import Granter
from crdtpubsub._protocol.delivery.pacing.grants import Grants, charge
from crdtpubsub._protocol.delivery.pacing.lines import Lines
from crdtpubsub._protocol.delivery.pacing.reader import PacingDriver
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.routes import Route
from crdtpubsub._protocol.wire.messages import ReaderCredit
from crdtpubsub.names import NodeId

CHECK_S: Final = 0.1
"""How often a publisher looks for grants that have lapsed, or whose node has ended."""


class Pacing:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        clock: Callable[[], float],
        driver: PacingDriver,
        send: Callable[[Outgoing, Blockers | None], Receipt],
    ) -> None:
        """`send` queues a message that has its credit."""
        self.grants = Grants(engine)
        self.granter = Granter(engine, clock, self._send_credit)
        self.lines = Lines(engine, clock, driver, self.grants, self.granter, send)
        self.granter.blockers_of = self.lines.blockers_of
        self._engine = engine
        self._clock = clock
        self._check_at = 0.0

    @property
    def is_in_use(self) -> bool:
        return bool(self.grants.by_queue or self.lines.lines or self.granter.watched)

    def concerns(self, message: Outgoing, route: Route) -> bool:
        """Return whether a channel's messages must pass `Lines.admit`, while this route lasts."""
        if (message.scope, message.channel, None, "") in self.lines.lines:
            return True
        return self.grants.laggards(message.scope, message.channel, route).any

    def take_credit(self, message: Outgoing, node_id: NodeId) -> bool:
        """Charge a message that has waited for a send buffer; return False if it lacks credit."""
        grants = [grant for grant in self.grants.of(message) if grant.queue_id[0] == node_id]
        if any(grant.credit <= 0 for grant in grants):
            return False
        charge(grants, size_of(message.payload, message.headers))
        return True

    def _send_credit(self, node_id: NodeId, record: ReaderCredit, is_urgent: bool) -> None:
        if node_id == self._engine.me:
            self.on_credit(node_id, record)
        else:
            self._engine.cluster.send([node_id], record, urgent=is_urgent)

    def on_credit(self, node_id: NodeId, record: ReaderCredit) -> None:
        self.grants.on_credit(node_id, record)
        self._engine.set_alarm(self._clock() + (0.0 if self.lines.lines else CHECK_S))

    def tick(self, now: float) -> None:
        engine = self._engine
        self.granter.tick(now)
        if now >= self._check_at:
            self._check_at = now + CHECK_S
            self.grants.end_lapsed()
        while self.grants.to_follow:
            (scope, channel), _ = self.grants.to_follow.popitem()
            if scope in engine.replication.scopes:
                engine.writer(now).follow(scope, channel)
        self.lines.advance(now)
        if self.grants.by_queue or self.lines.lines:
            engine.set_alarm(self._check_at)
