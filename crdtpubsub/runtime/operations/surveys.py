"""Asks the peers for their statistics, and answers them. For `crdtpubsub top` and Prometheus.

A *survey* sends one `StatsRequest` to the peers, and collects the `StatsReply` of each. Its caller
calls `ask` at intervals, until `is_complete` is true or the time is up. It then reads the result
from `reports`, and ends the survey with `forget`.

A request can ask for three costly extras:

    census     count the channels and members of the default scope
    count_ms   count the messages of each channel for this long, and report the busiest ones
    links      list the peers that answer directly

A reply also lists the *troubled* peers: those that the replying node considers suspect or down.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final

from crdtpubsub.engine.effects import Surveyed
from crdtpubsub.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub.names import DEFAULT_SCOPE, NodeId, is_name
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.operations.member_copies import MemberCopies
from crdtpubsub.runtime.reports.traffic import TrafficMeter
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.system import monotonic
from crdtpubsub.wire.limits import STATS_ROWS_MAX
from crdtpubsub.wire.messages import (
    KNOWS_LINKS,
    KNOWS_STATS,
    ChannelTraffic,
    Copies,
    LinkReport,
    Opinion,
    Page,
    PeerOpinion,
    ProcessInfo,
    StatsReply,
    StatsRequest,
)

COUNT_MAX_S: Final = 180.0
"""The longest that one request makes a node count messages by channel."""

ITEMS_PER_UNIT: Final = 20
"""Each peer has an `Allowance`, a token bucket that limits the work that it may request. Counting
this many channels or clients for its request costs one token."""

ENDED_SHOWN_S: Final = 30.0
"""How long a peer whose process has ended is still reported. An operator cannot act on it."""

_OPINIONS: Final = {PeerState.SUSPECT: Opinion.SUSPECT, PeerState.DOWN: Opinion.DOWN}


@mutable_dataclass
class NodeReport:
    """What a survey found out about one node."""

    node: NodeId
    name: str
    # "alive", "suspect" or "down", as the asking node sees it. For a node that it does not know,
    # this is the opinion of another node.
    state: str
    linked: bool
    process: ProcessInfo | None
    reply: StatsReply | None = None
    endpoint: str = ""  # if it is a peer
    earlier_release: bool = False  # such a node cannot be asked
    # "suspect" or "down" -> how many nodes have that opinion of this one.
    opinions: Counter[str] = field(default_factory=Counter)


@dataclass(eq=False, slots=True)
class Survey:
    """One request to all peers, or to those of this host, and the replies so far."""

    request: StatsRequest
    same_host: bool
    asked: set[NodeId] = field(default_factory=set)
    replies: dict[NodeId, StatsReply] = field(default_factory=dict)


class Surveys:
    def __init__(self, core: Core) -> None:
        self._core = core
        self.member_copies = MemberCopies(core)
        self._last_id = 0
        self._started_at = monotonic()
        self._open: dict[int, Survey] = {}

    def on_started(self) -> None:
        self._started_at = monotonic()

    # ---------------------------------------------------------------- asking

    def ask(self, survey: Survey) -> None:
        """Send the request to the peers that have not replied. The caller must call `forget`."""

        def send() -> None:
            if not survey.request.id:  # the first attempt
                self._last_id += 1
                survey.request = replace(survey.request, id=self._last_id)
                self._open[self._last_id] = survey
                survey.asked = {
                    peer.node
                    for peer in self._shown_peers()
                    if self._includes(survey, peer.process) and not self._runs_earlier_release(peer)
                }
            engine = self._core.engine
            # `asked` may have peers whose release is unknown. They get the request once their
            # handshake has shown that they understand it.
            receivers = [node for node in self._awaited(survey) if engine.knows(node, KNOWS_STATS)]
            current = {node for node in receivers if engine.knows(node, KNOWS_LINKS)}
            engine.cluster.send(current, survey.request)
            engine.cluster.send({*receivers} - current, replace(survey.request, links=False))
            self._core.perform()

        self._core.submit(send, while_sealed=True)

    def is_complete(self, survey: Survey) -> bool:
        self._core.status.check()
        with self._core.lock:
            return not self._awaited(survey)

    def forget(self, survey: Survey) -> None:
        self._open.pop(survey.request.id, None)

    def _shown_peers(self) -> list[KnownPeer]:
        engine = self._core.engine
        since = engine.cluster.clock.now - ENDED_SHOWN_S
        return [peer for peer in engine.peers() if not (peer.ended and peer.down_since <= since)]

    def _awaited(self, survey: Survey) -> list[NodeId]:
        return [*filter(self._core.engine.is_visible, survey.asked - survey.replies.keys())]

    def _includes(self, survey: Survey, process: ProcessInfo | None) -> bool:
        mine = self._core.engine.handshake.process
        assert mine is not None
        return not survey.same_host or (process is not None and process.host == mine.host)

    def _runs_earlier_release(self, peer: KnownPeer) -> bool:
        """Return whether a peer is too old for surveys. Without a link, that may be unknown."""
        return peer.linked and not self._core.engine.knows(peer.node, KNOWS_STATS)

    def reports(self, survey: Survey) -> list[NodeReport]:
        """Return reports on this node, its peers, and the troubled nodes that the replies name."""
        self._core.status.check()
        with self._core.lock:
            found = self._all_reports(survey)
        return [report for report in found.values() if self._includes(survey, report.process)]

    def _all_reports(self, survey: Survey) -> dict[NodeId, NodeReport]:
        engine = self._core.engine
        me = engine.info
        own_reply = self._reply(replace(survey.request, count_ms=0))  # without counting by channel
        found = {
            me.node: NodeReport(
                me.node,
                me.name,
                state="alive",
                linked=True,
                process=engine.handshake.process,
                reply=own_reply,
            )
        }
        for info in engine.unverified_peers():  # known from gossip only, so shown as suspects
            found[info.node] = NodeReport(
                info.node, info.name, state="suspect", linked=False, process=None
            )
        for peer in self._shown_peers():
            earlier_release = self._runs_earlier_release(peer)
            # A peer that was admitted after the request is left to the next survey.
            if earlier_release or peer.node in survey.asked:
                found[peer.node] = NodeReport(
                    peer.node,
                    peer.name,
                    state=str(peer.state),
                    linked=peer.linked,
                    process=peer.process,
                    reply=survey.replies.get(peer.node),
                    endpoint=peer.endpoint,
                    earlier_release=earlier_release,
                )
        # Count the opinions. A troubled node that is no peer of this one gets its report here. A
        # peer that was left out above stays out.
        for reply in (own_reply, *survey.replies.values()):
            for node_id, name, process, opinion in reply.troubled:
                state = opinion.name.lower()
                if node_id not in found and node_id not in engine.cluster.peers:
                    found[node_id] = NodeReport(node_id, name, state, linked=False, process=None)
                if (report := found.get(node_id)) is not None:
                    report.process = report.process or process
                    report.opinions[state] += 1
        return found

    # ---------------------------------------------------------------- answering, under the lock

    def on_surveyed(self, effect: Surveyed) -> None:
        core = self._core
        sender = effect.sender
        record = effect.record
        if isinstance(record, StatsReply):
            survey = self._open.get(record.id)
            if survey is not None and sender in survey.asked:
                survey.replies[sender] = record
                core.wakeups.ring_due = True
            return
        if isinstance(record, Copies | Page):
            self.member_copies.on_answer(sender, record)
            return
        peer = core.engine.cluster.peers.get(sender)
        if peer is None:
            return
        if isinstance(record, StatsRequest):
            reply = self._reply(record)
            # The engine has checked the peer's allowance already. The cost of the counting is known
            # only now, and limits the peer's next requests.
            gauges = dict(reply.gauges)
            counted_items = gauges.get("channels", 0) + gauges.get("clients", 0)
            peer.allowance.spend(counted_items // ITEMS_PER_UNIT)
            core.engine.cluster.send([sender], reply)
        else:
            self.member_copies.on_request(peer, record)

    def _reply(self, request: StatsRequest) -> StatsReply:
        core = self._core
        engine = core.engine
        now = monotonic()
        core.fan_out.deliver_batch()  # so that the counters include the latest local messages
        peers = engine.peers()
        gauges = Counter([f"peers_{peer.state}" for peer in peers])
        gauges["linked"] = len([peer for peer in peers if peer.linked])
        gauges["clients"] = len(core.mailboxes)
        channels_by_client = map(attrgetter("channels"), core.mailboxes.values())
        gauges["own_members"] = sum(map(len, channels_by_client))
        gauges["clock_us"] = int(1e6 * now)
        gauges["delay_us"] = int(1e6 * engine.cluster.clock.delay_s(now))
        gauges["age_us"] = int(1e6 * (now - self._started_at))
        gauges["closing"] = int(core.status.closing)
        gauges["observer"] = int(engine.cluster.is_observer)
        if request.census:
            gauges["channels"], gauges["members"] = engine.census(DEFAULT_SCOPE)
        busiest: tuple[ChannelTraffic, ...] = ()
        counted_s = 0.0
        if request.count_ms:
            counted_s, busiest = self._extend_meter(request.count_ms / 1000, now).read(now)
        gauges["counted_us"] = int(1e6 * counted_s)
        gauges.update(core.candidates.gauges())
        return StatsReply(
            id=request.id,
            counters=_positive_items(core.snapshot()),
            gauges=_positive_items(gauges),
            troubled=self._troubled(),
            busiest=busiest,
            links=self._links() if request.links else None,
        )

    def _links(self) -> LinkReport:
        cluster = self._core.engine.cluster
        working = [
            peer.node
            for peer in cluster.reachable()
            if peer.state is PeerState.ALIVE and not peer.relayed.count
        ]
        unanswered = [x.endpoint for x in cluster.links.values() if x.connected and not x.up]
        return LinkReport(tuple(working), tuple(filter(is_name, unanswered)))

    def _extend_meter(self, count_s: float, now: float) -> TrafficMeter:
        meter = self._core.traffic
        if meter is None or meter.until < now:
            meter = self._core.traffic = TrafficMeter(now)
        meter.until = max(meter.until, now + min(count_s, COUNT_MAX_S))
        return meter

    def _troubled(self) -> tuple[PeerOpinion, ...]:
        """List the suspects, then the down peers that may still run, and then the ended ones."""
        peers = [peer for peer in self._shown_peers() if peer.state in _OPINIONS]
        # A suspect is still `up`. Within each group, the peer that went down last comes first.
        peers.sort(key=lambda peer: (not peer.up, peer.ended, -peer.down_since))
        return tuple(
            (peer.node, peer.name, peer.process, _OPINIONS[peer.state])
            for peer in peers[:STATS_ROWS_MAX]
        )


def _positive_items(numbers: Mapping[str, int]) -> tuple[tuple[str, int], ...]:
    return tuple([(name, number) for name, number in numbers.items() if number > 0])
