"""`Pacing`: assembles the parts, and passes them records and timers."""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.delivery.jobs.job import size_of
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.pacing.granter import Granter
from crdtpubsub._protocol.delivery.pacing.grants import Grant, Grants, charge
from crdtpubsub._protocol.delivery.pacing.lines import Lines
from crdtpubsub._protocol.delivery.pacing.reader import PacingDriver
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.engine.messaging.routes import Route
from crdtpubsub._protocol.wire.messages import ReaderCredit
from crdtpubsub.names import NodeId

CHECK_S: Final = 0.1
"""How often a publisher looks for grants that have lapsed, or whose node has ended."""

CLOSING_WAIT_S: Final = 2.0
"""A closing node stops pacing after this long without credit, before it would give up the peer."""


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
        self._paces_until = inf  # finite once the node closes

    @property
    def is_in_use(self) -> bool:
        return bool(self.grants.by_queue or self.lines.lines or self.granter.watched)

    def concerns(self, message: Outgoing, route: Route) -> bool:
        """Return whether a channel's messages must pass `Lines.admit`, while this route lasts."""
        if (message.scope, message.channel, None, "") in self.lines.lines:
            return True
        return self.grants.laggards(message.scope, message.channel, route).any

    def pace_turn(self, message: Outgoing, turn: Turn) -> None:
        """Let a message that lines up for a send buffer pay when it gets room, unless it has paid.

        Concurrent callers can line up there before the first credit, or after it has lapsed.
        """
        if self._is_closing or not self._grants_at(turn.node_id, message):
            turn.take_credit = partial(self._take_credit, message, turn.node_id)

    def _grants_at(self, node_id: NodeId, message: Outgoing) -> list[Grant]:
        return [grant for grant in self.grants.of(message) if grant.queue_id[0] == node_id]

    def _take_credit(self, message: Outgoing, node_id: NodeId) -> bool:
        """Charge a message that has waited for a send buffer; return False if it lacks credit."""
        grants = self._grants_at(node_id, message)
        if any(grant.credit <= 0 for grant in grants):
            return self._clock() >= self._paces_until
        charge(grants, size_of(message.payload, message.headers))
        if self._is_closing:
            self._extend_closing_wait()
        return True

    @property
    def _is_closing(self) -> bool:
        return self._paces_until < inf

    def _extend_closing_wait(self) -> None:
        self._paces_until = self._clock() + min(CLOSING_WAIT_S, patience_s(self._engine.config) / 2)

    def close(self) -> None:
        """Pass the waiting messages on to the send buffers, for which a closing node waits.

        A reader's queue takes what fits a send buffer even without credit. The rest is still paced.
        """
        self._extend_closing_wait()
        self.lines.release_all()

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
