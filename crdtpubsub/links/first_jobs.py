"""Serves queue groups from the replay log, once a starting node has found their members."""

from __future__ import annotations

from math import inf
from typing import Final

from crdtpubsub.engine.effects import Learned
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.links.batch import batch_in
from crdtpubsub.links.jobs import Jobs
from crdtpubsub.links.outgoing import Outgoing
from crdtpubsub.links.replay import Audience
from crdtpubsub.links.sender import Sender
from crdtpubsub.names import NodeId

SPREAD_S: Final = 0.5
"""Once one worker is known, the first jobs and requests wait this long for the other nodes."""


class FirstJobs:
    """Jobs wait until the nodes of the start have answered, or the first would get them all.

    Any other message ends that wait, so that it overtakes no job for a known worker.
    """

    def __init__(self, engine: Engine, sender: Sender, jobs: Jobs) -> None:
        self.waiting = False  # logged jobs have a known worker
        self._engine = engine
        self._sender = sender
        self._jobs = jobs
        self._due: dict[Audience, dict[str, NodeId]] = {}  # groups to serve, and a node of each

    def defer(self, message: Outgoing, route: Route) -> Audience | None:
        """Return how to log a job if it should wait for more workers, and otherwise None."""
        if not route.groups or route.hidden or message.key is not None or message.after is not None:
            return None
        audience = Audience(message.scope, message.channel)
        if message.exclude or any(dict(route.mine).values()) or not self._may_wait(audience):
            return None
        self._due.setdefault(audience, {}).update({group: of[0][1] for group, of in route.groups})
        self.waiting = True
        return audience

    def _may_wait(self, audience: Audience) -> bool:
        log, now = self._sender.replay, self._sender.clock()
        if log.spread_until <= now or log.full:
            return False
        if not self._engine.awaited(audience.scope, audience.channel):
            return False
        log.spread_until = min(log.spread_until, now + SPREAD_S)
        self._engine.set_alarm(log.spread_until)
        return True

    def on_learned(self, effect: Learned) -> None:
        """Note the queue groups of a peer whose members have arrived."""
        self._sender.seal()
        log, peer = self._sender.replay, effect.node
        state = self._engine.replication.scopes.get(effect.scope)
        if state is None or peer is None:
            return
        audiences = [x for x in log.served if x.scope == effect.scope and x.owner is None]
        state.request_groups(peer, [x.channel for x in audiences], self._sender.clock())
        for audience in audiences:
            groups = {*state.members.grouped(peer, audience.channel).values()}
            for group in sorted(groups - audience.groups - log.served[audience]):
                self._due.setdefault(audience, {}).setdefault(group, peer)
                self.waiting = True

    def serve_if_due(self) -> None:
        if self.waiting and not any(map(self._may_wait, self._due)):
            self.serve()

    def serve(self) -> None:
        """Queue the logged jobs for the workers that are known now."""
        sender, log = self._sender, self._sender.replay
        sender.seal()
        due, self._due, self.waiting, log.spread_until = self._due, {}, False, -inf
        for audience, groups in due.items():
            log.served.setdefault(audience, set()).update(groups)
        missed = {x for a, groups in due.items() if a.keyed or log.dropped for x in groups.values()}
        for peer in sorted(missed):
            sender.sent.lose(sender.sent.stream(peer), unsent=log.dropped, unknown=0)
            sender.flag_gap(peer)
        for entry, audience in [*log.entries]:
            if audience.keyed or audience not in due or (batch := batch_in(entry)) is None:
                continue
            is_open = audience.scope in self._engine.replication.scopes
            for row in batch.rows():
                for group, peer in due[audience].items():
                    if not (is_open and self._jobs.forward(row, group, entry[2][0], batch.after)):
                        sender.sent.lose(sender.sent.stream(peer), unsent=1, unknown=0)
