"""Asks the peers for their state, and answers them. For the commands and Prometheus.

A *survey* sends one request to the peers, and collects the reply of each. Its caller calls `ask` at
intervals, until `is_complete` is true or the time is up, and then ends the survey with `forget`.
`member_copies.py` answers the requests for members, `_runtime/storage/job_requests.py` those for
jobs, and this module those for statistics.

`reports` returns the result of a `StatsRequest`, which can ask for three costly extras:

    census     count the channels and members of the default scope
    count_ms   count the messages of each channel for this long, and report the busiest ones
    links      list the peers that answer directly

A reply also lists the *troubled* peers: those that the replying node considers suspect or down.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from crdtpubsub._protocol.engine.effects import Surveyed
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub._protocol.wire.limits import STATS_ROWS_MAX
from crdtpubsub._protocol.wire.messages import (
    Answer,
    ChannelTraffic,
    Copies,
    Inspect,
    InspectReply,
    JobsReply,
    JobsRequest,
    LinkReport,
    Opinion,
    Page,
    PeerOpinion,
    ProcessInfo,
    Question,
    StatsReply,
    StatsRequest,
)
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.operations import member_copies
from crdtpubsub._runtime.reports.traffic import TrafficMeter
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import DEFAULT_SCOPE, NodeId, is_name

COUNT_MAX_S: Final = 180.0
"""The longest that one request makes a node count messages by channel."""

ITEMS_PER_UNIT: Final = 20
"""Each peer has an `Allowance`, a token bucket that limits the work that it may request. Counting
this many channels or clients for its request costs one token."""

ENDED_SHOWN_S: Final = 30.0
"""How long a peer whose process has ended is still reported. An operator cannot act on it."""

_OPINIONS: Final = {PeerState.SUSPECT: Opinion.SUSPECT, PeerState.DOWN: Opinion.DOWN}


class NodeReport(msgspec.Struct):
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
    # "suspect" or "down" -> how many nodes have that opinion of this one.
    opinions: Counter[str] = msgspec.field(default_factory=Counter)


@dataclass(eq=False, slots=True)
class Survey[Reply: (StatsReply, Copies, Page, JobsReply)]:
    """One request to the peers, and the replies so far."""

    request: Question
    reply_type: type[Reply]
    same_host: bool = False  # ask only the peers of this host
    node_ids: Container[NodeId] | None = None  # ask only these peers
    id: int = 0  # `ask` chooses it
    asked: set[NodeId] = field(default_factory=set)
    replies: dict[NodeId, Reply] = field(default_factory=dict)


class Surveys:
    def __init__(
        self, core: Core, on_jobs_request: Callable[[NodeId, int, JobsRequest], None]
    ) -> None:
        self._core = core
        self._on_jobs_request = on_jobs_request
        self._last_id = 0
        self._started_at = monotonic()
        self._open: dict[int, Survey[Any]] = {}

    def on_started(self) -> None:
        self._started_at = monotonic()

    # ---------------------------------------------------------------- asking

    def ask(self, survey: Survey[Any]) -> None:
        """Send the request to the peers that have not replied. The caller must call `forget`."""

        def send() -> None:
            if not survey.id:  # the first attempt
                self._last_id += 1
                survey.id = self._last_id
                self._open[self._last_id] = survey
                survey.asked = {
                    peer.node
                    for peer in self._shown_peers()
                    if (survey.node_ids is None or peer.node in survey.node_ids)
                    and self._includes(survey, peer.process)
                }
            self._core.engine.cluster.send(
                self._awaited(survey), Inspect(survey.id, survey.request)
            )
            self._core.perform()

        self._core.submit(send, while_sealed=True)

    def is_complete(self, survey: Survey[Any]) -> bool:
        self._core.status.check()
        with self._core.lock:
            return not self._awaited(survey)

    def forget(self, survey: Survey[Any]) -> None:
        self._open.pop(survey.id, None)

    def _shown_peers(self) -> list[KnownPeer]:
        engine = self._core.engine
        since = engine.cluster.clock.now - ENDED_SHOWN_S
        return [peer for peer in engine.peers() if not (peer.ended and peer.down_since <= since)]

    def _awaited(self, survey: Survey[Any]) -> list[NodeId]:
        return [*filter(self._core.engine.is_visible, survey.asked - survey.replies.keys())]

    def _includes(self, survey: Survey[Any], process: ProcessInfo | None) -> bool:
        mine = self._core.engine.handshake.process
        assert mine is not None
        return not survey.same_host or (process is not None and process.host == mine.host)

    def reports(self, survey: Survey[StatsReply]) -> list[NodeReport]:
        """Return reports on this node, its peers, and the troubled nodes that the replies name."""
        self._core.status.check()
        with self._core.lock:
            found = self._all_reports(survey)
        return [report for report in found.values() if self._includes(survey, report.process)]

    def _all_reports(self, survey: Survey[StatsReply]) -> dict[NodeId, NodeReport]:
        engine = self._core.engine
        me = engine.info
        assert isinstance(survey.request, StatsRequest)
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
            # A peer that was admitted after the request is left to the next survey.
            if peer.node in survey.asked:
                found[peer.node] = NodeReport(
                    peer.node,
                    peer.name,
                    state=str(peer.state),
                    linked=peer.linked,
                    process=peer.process,
                    reply=survey.replies.get(peer.node),
                    endpoint=peer.endpoint,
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
        if isinstance(record, InspectReply):
            survey = self._open.get(record.id)
            if survey and sender in survey.asked and isinstance(record.answer, survey.reply_type):
                survey.replies[sender] = record.answer
                core.wakeups.ring_due = True
            return
        peer = core.engine.cluster.peers.get(sender)
        if peer is None:
            return
        if isinstance(record.question, JobsRequest):
            self._on_jobs_request(sender, record.id, record.question)
        else:
            core.engine.cluster.send([sender], InspectReply(record.id, self._answer(record, peer)))

    def _answer(self, inspect: Inspect, asker: KnownPeer) -> Answer:
        assert not isinstance(inspect.question, JobsRequest)
        if not isinstance(inspect.question, StatsRequest):
            return member_copies.answer(self._core.engine, asker, inspect.question)
        reply = self._reply(inspect.question)
        # The engine has checked the peer's allowance already. The cost of the counting is known
        # only now, and limits the peer's next requests.
        gauges = dict(reply.gauges)
        counted_items = gauges.get("channels", 0) + gauges.get("clients", 0)
        asker.allowance.spend(counted_items // ITEMS_PER_UNIT)
        return reply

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
