"""Random histories of one sender and one peer, and the rules that each history must keep.

The send buffers and `Admission` are the real ones. A history replaces the layers above them: it
adds barriers and unrouted entries, and decides when they are resolved.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from enum import Enum, auto
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from crdtpubsub._protocol.delivery.buffers.admission import Admission, Blockers
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.entry import GAP as GAP_KIND
from crdtpubsub._protocol.delivery.buffers.entry import Audience, Barrier, QueueEntry, Unrouted
from crdtpubsub._protocol.delivery.buffers.queues import ABSENT_WAIT_S, Turn
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub.config import Config
from tests.protocol.delivery.pair import GAP, MIB, Publisher

STEPS: Final = 250


class Mode(Enum):
    LOSSLESS = auto()  # frames get lost and links break, but the buffer takes every message
    LOSSY = auto()  # the sender also refuses, expires and gives up messages
    STABLE_LINK = auto()  # the sender loses messages, but every frame arrives


QUICK_SEEDS: Final = {Mode.LOSSLESS: range(20), Mode.LOSSY: range(100), Mode.STABLE_LINK: range(40)}


class State(Enum):
    """The states that the seeds of a test must reach."""

    HELD_BEHIND_BARRIER = auto()
    HELD_BEHIND_UNROUTED = auto()
    PARTLY_ROUTED = auto()
    ROUTED_WITHOUT_LINK = auto()
    LINK_BROKE_WITH_QUEUED_AND_HELD = auto()
    LINK_BROKE_WITH_QUEUED_GAP = auto()
    LINK_BROKE_WITH_LINE = auto()
    TRIMMED = auto()
    LINE_BEHIND_OUTBOX = auto()
    LINE_BEHIND_HELD = auto()
    ADMITTED_FROM_LINE = auto()
    REFUSED_IN_LINE = auto()
    REFUSED_BEHIND_LINE = auto()


def run_histories(seeds: Iterable[int], mode: Mode) -> Counter[State]:
    """Run and check the history of each seed; count the histories that reach each state."""
    reached = Counter[State]()
    for seed in seeds:
        history = History(seed, mode)
        try:
            history.run()
            history.check()
        except Exception as error:
            error.add_note(f"seed {seed}, {mode}")
            raise
        reached.update(history.reached)
    return reached


class History:
    def __init__(self, seed: int, mode: Mode) -> None:
        self.rng = rng = Random(seed)
        self.mode = mode
        self.lossy = mode is not Mode.LOSSLESS
        self.expects_exact_gaps = mode is Mode.STABLE_LINK
        limit_bytes = rng.choice((10_000, 30_000)) if self.lossy else 16 * MIB
        self.publisher = Publisher(
            Config(outbox_bytes_max=limit_bytes, outbox_high_water_bytes=9000, frame_bytes=2000)
        )
        self.peer = self.publisher.add_peer()
        self.sender = self.publisher.sender
        self.reached: set[State] = set()
        self.published_at: dict[int, int] = {}  # number without age limit -> `len(peer.got)` then
        self.turns: dict[Turn, range] = {}  # the callers that wait, and their numbers
        self.refusals = 0  # of records
        self.reports = Counter[str]()  # by kind
        self.observed_lost: set[int] = set()
        self.sender.outbound.report = self.report
        if rng.random() < 0.5:  # as during a `flush`, which also makes the sender ask for acks
            self.sender.outbound.backlogs.append(self)
        driver: Any = SimpleNamespace(wake=self.wake, report=self.report)
        self.admission = Admission(self.publisher.engine, self.sender, driver)

    def run(self) -> None:
        weights = self.weights()
        for step in self.rng.choices([*weights], [*weights.values()], k=STEPS):
            self.publisher.now += self.rng.random() * 0.01
            step()
            self.note_states()
        self.finish()

    def weights(self) -> dict[Callable[[], object], float]:
        rng, peer = self.rng, self.peer
        weights: dict[Callable[[], object], float] = {
            self.publish: rng.choice((10, 20)),
            lambda: self.publish(unrouted=True): rng.choice((0, 1)),
            self.add_barrier: rng.choice((0, 1)),
            self.route: rng.choice((1, 3)),
            self.drain: rng.choice((2, 6)),
            lambda: peer.frames and peer.receive(peer.frames.popleft()): 14,
            lambda: peer.acks and peer.acknowledge(): 10,
            peer.settle: 0.5,
            self.stall: 0.3,
            self.sender.recover: 0.3,
        }
        if self.mode is not Mode.STABLE_LINK:
            weights |= {
                lambda: peer.frames and peer.frames.popleft(): rng.choice((0, 0.5)),
                lambda: peer.acks and peer.acks.popleft(): rng.choice((0, 2)),
                lambda: peer.stray and peer.receive(peer.stray.pop(0)): 3,
                self.break_link: rng.choice((0, 1, 2)),
                peer.link: 2,
            }
        if self.lossy:
            weights |= {
                lambda: self.admission.tick(self.publisher.now): 2,
                self.cancel_wait: 0.5,
                self.trim: rng.choice((0, 1)),
                self.give_up: 0.5,
            }
        return weights

    def finish(self) -> None:
        """Resolve every barrier, unrouted entry and line, and deliver the rest."""
        for _ in range(STEPS):
            self.peer.settle()
            if not self.sender.held and not self.sender.lines:
                return
            self.route()
            self.admission.advance()
        raise AssertionError("messages stay held or in line")

    # ---------------------------------------------------------------- steps

    def publish(self, *, unrouted: bool = False) -> None:
        """Publish as `Dispatcher` does, for a caller that can wait or for one that cannot."""
        rng, peer = self.rng, self.peer
        blockers: Blockers | None = [] if rng.random() < 0.6 else None
        max_age_ms = rng.choice((0, 0, 0, 50)) if self.lossy else 0
        size = rng.choice((0, 0, 300, 4500))
        count = rng.choice((1, 1, 3)) if blockers is None else 1  # a batch never waits in line
        numbers, entry = self.publisher.next_entry(size=size, count=count, max_age_ms=max_age_ms)
        if not max_age_ms:
            self.published_at.update(dict.fromkeys(numbers, len(peer.got)))
        if unrouted:
            entry = Unrouted(entry, Audience("s", "c"))
        if not self.admission.put(peer.id, entry, blockers):
            self.admission.report_refusal(peer.id, self.sender.refusal(peer.id))
            self.note_refusal(numbers)
            if peer.id in self.sender.lines:
                self.reached.add(State.REFUSED_BEHIND_LINE)
        for wait in blockers or ():
            if isinstance(wait, Turn):
                self.turns[wait] = numbers

    def add_barrier(self) -> None:
        """Add a barrier as `TokenBarriers.add` does."""
        if self.sender.has_buffer(self.peer.id):
            barrier = Barrier(self.rng.choice(("s", "t")), self.publisher.now)
            self.sender.add_unlimited(self.peer.id, barrier)

    def route(self) -> None:
        """Resolve the first barriers and unrouted entries, as `LateRouting.route_held` does."""
        if (held := self.sender.held.get(self.peer.id)) is None:
            return
        routable = [*held.unrouted][: self.rng.choice((1, 2, STEPS))]
        held.replace({x: [] if isinstance(x, Barrier) else [x.as_broadcast()] for x in routable})
        self.sender.resume(self.peer.id)
        if routable and not self.peer.linked:
            self.reached.add(State.ROUTED_WITHOUT_LINK)
        if held.follows_outbox and held.unrouted:
            self.reached.add(State.PARTLY_ROUTED)

    def drain(self) -> None:
        self.publisher.drain()
        self.admission.advance()

    def break_link(self) -> None:
        peer, sender = self.peer, self.sender
        if not peer.linked:
            return
        outbox, held = sender.links[peer.endpoint].outbox, sender.held.get(peer.id)
        if outbox.has_messages and held is not None and held.publications:
            self.reached.add(State.LINK_BROKE_WITH_QUEUED_AND_HELD)
        if self.has_queued_gap():
            self.reached.add(State.LINK_BROKE_WITH_QUEUED_GAP)
        if peer.id in sender.lines:
            self.reached.add(State.LINK_BROKE_WITH_LINE)
        peer.unlink(visible=self.rng.random() < 0.5, down_s=ABSENT_WAIT_S - self.rng.random() / 20)

    def stall(self) -> None:
        self.sender.backpressure.stall(self.peer.id)

    def cancel_wait(self) -> None:
        if self.turns:
            self.admission.refuse(self.rng.choice([*self.turns]))

    def trim(self) -> None:
        """Let other peers use nearly all of the memory budget for a moment."""
        sender = self.sender
        sender.review_absent()
        unsent = sender.outbound.unsent
        left_bytes = self.rng.choice((0, 1000, 10_000))
        with patch.object(sender.leftover, "bytes_max", sender.budget.bytes + left_bytes):
            sender.trim()
        if sender.outbound.unsent > unsent:
            self.reached.add(State.TRIMMED)

    def give_up(self) -> None:
        """End a hold as the effect `Release` does."""
        if not self.peer.linked:
            self.admission.advance()
            self.admission.refuse_all(self.peer.id)
            self.sender.give_up(self.peer.id)

    # ---------------------------------------------------------------- observations

    def wake(self, turn: Turn) -> None:
        numbers = self.turns.pop(turn)
        if turn.refused:
            self.note_refusal(numbers)
            self.reached.add(State.REFUSED_IN_LINE)
        else:
            self.reached.add(State.ADMITTED_FROM_LINE)

    def report(self, report: Report) -> None:
        self.reports[report.kind] += report.count

    def on_loss(self, stream: Stream, entries: Iterable[QueueEntry]) -> None:
        del stream
        for entry in entries:
            if entry.publications and (batch := batch_in(entry)) is not None:
                self.observed_lost.update(map(int, batch.payloads))

    def has_queued_gap(self) -> bool:
        outbox = self.sender.links[self.peer.endpoint].outbox
        return any(entry.kind == GAP_KIND for entry in outbox.unacknowledged())

    def note_refusal(self, numbers: range) -> None:
        self.peer.refused += numbers
        self.refusals += 1

    def note_states(self) -> None:
        held = self.sender.held.get(self.peer.id)
        if held is not None and held.follows_outbox and held.unrouted and held.publications > 1:
            if isinstance(held.unrouted[0], Barrier):
                self.reached.add(State.HELD_BEHIND_BARRIER)
            else:
                self.reached.add(State.HELD_BEHIND_UNROUTED)
        if self.peer.id in self.sender.lines:
            self.reached.add(State.LINE_BEHIND_OUTBOX if held is None else State.LINE_BEHIND_HELD)

    # ---------------------------------------------------------------- rules

    def check(self) -> None:
        peer, sender = self.peer, self.sender
        numbers = [number for number in peer.got if number != GAP]
        assert numbers == sorted({*numbers}), "not once and in order"
        if not self.lossy:
            assert peer.got == [*range(self.publisher.count)], "a loss or a gap without a cause"
        assert {*numbers}.isdisjoint(peer.refused), "a refused message arrived"
        missing = self.published_at.keys() - {*numbers}
        for number in sorted(missing):
            self.check_gap(number)
        self.check_reports(len(numbers), missing - {*peer.refused})
        assert not self.turns, "a caller still waits"
        assert (sender.budget.bytes, sender.leftover.bytes) == (0, 0), "memory is still charged"
        assert sender.links[peer.endpoint].outbox.in_flight_bytes == 0, "credit is still used"

    def check_gap(self, number: int) -> None:
        """Check that a gap arrives after a lost message was published, and before any later one.

        On a stable link it must also follow all earlier messages. Otherwise it may precede those
        that are resent, because their frames carry the new count of gaps.
        """
        got = self.peer.got
        later = next((at for at, other in enumerate(got) if other > number), len(got))
        assert GAP in got[self.published_at[number] : later], f"no gap for {number}"
        if self.expects_exact_gaps:
            assert got[later - 1] == GAP, f"the gap for {number} precedes an earlier message"

    def check_reports(self, received: int, lost: set[int]) -> None:
        """Check that each message was acknowledged, expired, or reported as refused or lost."""
        peer, outbound, reports = self.peer, self.sender.outbound, self.reports
        assert reports["refused_lagging"] + reports["refused_no_link"] == self.refusals
        assert (reports["lost_unknown"], reports["lost_unsent"]) == (
            outbound.unknown,
            outbound.unsent,
        )
        queued = self.publisher.count - len(peer.refused)
        assert (
            queued == outbound.acknowledged + outbound.unknown + outbound.unsent + outbound.expired
        )
        assert outbound.acknowledged <= received <= outbound.acknowledged + outbound.unknown
        assert peer.lost <= outbound.unknown + outbound.unsent
        assert len(lost) <= outbound.unknown + outbound.unsent, "a loss is not reported"
        if outbound.backlogs:
            assert lost <= self.observed_lost, "a loss is not reported to `flush`"
