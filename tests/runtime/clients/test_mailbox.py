"""A client's queue, checked against a naive model, and its use of the node's lock."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import dropwhile, takewhile
from typing import Any, get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtpubsub import Exit, Message
from crdtpubsub._api.for_integrations import gap_of
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._runtime.clients.gap_mark import MERGED_CHANNELS_MAX, OVERFLOW_GAP, GapMark
from crdtpubsub._runtime.clients.mailbox import (
    ClientOptions,
    Mailbox,
    Overflow,
    QueueTotals,
)
from crdtpubsub._runtime.clients.message import Run
from crdtpubsub._util.concurrency.core_lock import CoreLock
from tests.contract.helpers import SENDER
from tests.support.coroutines import async_test
from tests.support.delivery_faults import signal_pause_gap
from tests.support.gaps import GAP
from tests.support.internals import mailbox_of
from tests.support.nodes import nodes


def numbered(number):
    return Message("room", str(number).encode(), SENDER, {})


@dataclass
class Model:
    """A naive reference model of a bounded queue."""

    max_pending: int
    max_pending_bytes: int
    overflow: Overflow
    items: list[Any] = field(default_factory=list)
    dropped: int = 0
    closed: bool = False
    has_on_gap: bool = False
    gaps_reported: int = 0

    def put(self, message):
        if self.closed:
            return False
        while self.messages() and (
            len(self.messages()) == self.max_pending
            or self.size_bytes() + len(message.payload) > self.max_pending_bytes
        ):
            self.dropped += 1
            if self.overflow == "close":
                self.closed = True
            if self.overflow not in ("drop_oldest", "wait"):
                self.put_gap()
                return False
            self.items.remove(self.messages()[0])
            self.items[:0] = [GAP] * self.has_on_gap
        self.items.append(message)
        return True

    def messages(self):
        return [item for item in self.items if isinstance(item, Message)]

    def size_bytes(self):
        return sum(len(message.payload) for message in self.messages())

    def put_exit(self, notice):
        if not self.closed:
            self.items.append(notice)

    def put_gap(self):
        self.items += [GAP] * self.has_on_gap

    def take(self):
        return next(iter(self.take_many(1)), None)

    def take_many(self, at_most):
        self.gaps_reported += self.items[:1] == [GAP]
        self.items = [*dropwhile(lambda item: item is GAP, self.items)]
        taken = [*takewhile(lambda item: item is not GAP, self.items[:at_most])]
        del self.items[: len(taken)]
        return taken


@example(  # of a run, as many bytes had to go as all but the last byte
    max_pending=4,
    max_pending_bytes=7,
    overflow="drop_oldest",
    script=["message", "run", "run"],
    has_on_gap=False,
    expiring=False,
)
@given(
    max_pending=st.integers(1, 4),
    max_pending_bytes=st.integers(1, 9),
    overflow=st.sampled_from(get_args(Overflow)),
    has_on_gap=st.booleans(),
    expiring=st.booleans(),
    script=st.lists(
        st.sampled_from(["message", "run", "run", "long", "exit", "gap", "take", "many", "some"]),
        max_size=60,
    ),
)
def test_mailbox_behaves_like_its_model(
    max_pending, max_pending_bytes, overflow, script, has_on_gap, expiring
):
    totals, gaps = QueueTotals(), []
    totals.expiring = expiring  # reads check each age, though no message here has a limit
    mailbox = Mailbox(
        fan_out=totals,
        options=ClientOptions(
            max_pending=max_pending, max_pending_bytes=max_pending_bytes, overflow=overflow
        ),
    )
    mailbox.on_gap = partial(gaps.append, GAP) if has_on_gap else None
    model = Model(max_pending, max_pending_bytes, overflow, has_on_gap=has_on_gap)
    for number, step in enumerate(script):
        if step in ("message", "long"):
            message = numbered(number * 1000 if step == "long" else number)
            assert mailbox.put(message) == model.put(message)
        elif step == "run":
            messages = [numbered(number * 10 + n) for n in range(3)]
            if not mailbox.put_run(Run.of(messages)):
                for message in messages:
                    mailbox.put(message)
            for message in messages:
                model.put(message)
        elif step == "exit":
            notice = Exit(f"room-{number}", "removed")
            mailbox.put_exit(notice)
            model.put_exit(notice)
        elif step == "gap":
            mailbox.put_gap()
            model.put_gap()
        elif step == "take":
            assert mailbox.take() is model.take()
        else:
            at_most = 100 if step == "many" else 2
            assert mailbox.take_many(at_most) == model.take_many(at_most)
        assert len(mailbox) == len(model.items) - model.items.count(GAP)
        assert len(gaps) == model.gaps_reported
        assert mailbox.ready() == bool(model.items or model.closed)
        assert (mailbox.dropped, mailbox.closed) == (model.dropped, model.closed)
        assert mailbox.pending_bytes == totals.queued_bytes == model.size_bytes()
    while (item := model.take()) is not None:
        assert mailbox.take() is item
    assert mailbox.take() is None


@pytest.mark.parametrize("at_most", [1, 7, 300])
def test_reading_a_run_in_small_parts_takes_linear_time(at_most, monkeypatch):
    copied = []
    run_of = Run.of
    monkeypatch.setattr(Run, "of", lambda part: copied.append(len(part)) or run_of(part))
    mailbox, payloads = Mailbox(), [b"\xcd" + number.to_bytes(2) for number in range(1000)]
    for part in (payloads[:500], payloads[500:]):
        assert mailbox.put_run(Run("room", SENDER, part))
    read = []
    while taken := mailbox.take_many(at_most):
        assert len(taken) == min(at_most, 1000 - len(read))
        read += [message.data for message in taken]
    assert (read, mailbox.pending_bytes) == ([*range(1000)], 0)
    assert sum(copied) <= 1000


# ---------------------------------------------------------------- other threads


def test_wake_up_just_before_subscribing_is_not_lost():
    """A reader may hold the bound method `subscribe` across a wake-up."""
    mailbox = Mailbox(options=ClientOptions(max_pending=1, overflow="drop_oldest"))
    rung = []
    subscribe = mailbox.bell.subscribe
    mailbox.wake()
    subscribe(lambda: rung.append("a"))
    mailbox.wake()
    assert rung == ["a"]


class ObservedLock(CoreLock):
    """Calls `before` ahead of each acquisition that may wait."""

    def __init__(self, before):
        super().__init__(lambda: None)
        self.before = before

    def __enter__(self):
        self.before()
        return super().__enter__()


@pytest.mark.parametrize("batched", [False, True])
def test_reader_waits_in_line_for_the_lock(batched):
    """Otherwise the I/O thread can overtake it for a whole transfer."""
    holder, message = ThreadPoolExecutor(1), numbered(0)
    lock = ObservedLock(lambda: holder.submit(lock.mutex.release))  # only for a reader in line
    totals = QueueTotals(lock=lock)
    mailbox = Mailbox(fan_out=totals)
    if batched:
        totals.run, mailbox.has_batch = Run.of([message]), True
    else:
        mailbox.put(message)
    with holder:
        holder.submit(lock.mutex.acquire).result()
        assert mailbox.take() is message
        assert not holder.submit(lock.held_here).result()


def test_batch_that_begins_while_its_client_closes_is_not_read():
    mailbox = Mailbox()
    mailbox.shut()
    mailbox.has_batch = True
    mailbox.forget()
    assert (mailbox.take(), mailbox.take_many(9)) == (None, [])


# ---------------------------------------------------------------- the causes of gaps


PAUSE = GapMark(GapCause.PAUSE)
EXIT = Exit("room", "removed")


def skipped(*channels):
    return GapMark(GapCause.SUBSCRIBE, frozenset(channels))


def reported_for(items):
    gaps = []
    mailbox = Mailbox()
    mailbox.on_gap = lambda: gaps.append(mailbox.reported_gap)
    for item in items:
        if item is EXIT:
            mailbox.put_exit(item)
        else:
            mailbox.put_gap(item)
    while mailbox.ready():
        mailbox.take()
    return gaps


@pytest.mark.parametrize(
    ("queued", "expected"),
    [
        ([skipped("a"), EXIT, PAUSE, EXIT, skipped("b")], [skipped("a"), PAUSE, skipped("b")]),
        ([skipped("a"), skipped("b")], [skipped("a", "b")]),
        ([skipped("a"), PAUSE], [PAUSE]),
        ([PAUSE, skipped("a")], [PAUSE]),
        ([PAUSE, GapMark(GapCause.SENDER)], [PAUSE]),
        ([PAUSE, OVERFLOW_GAP], [OVERFLOW_GAP]),
        ([OVERFLOW_GAP, PAUSE], [OVERFLOW_GAP]),
    ],
)
def test_only_adjacent_gaps_merge(queued, expected):
    assert reported_for(queued) == expected


@pytest.mark.net
@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_overflow_after_another_gap_has_its_own_cause(overflow, is_read):
    async with nodes(1) as [node]:
        gaps = []
        client = node.client(
            max_pending=1, overflow=overflow, on_gap=lambda: gaps.append(gap_of(client))
        )
        mailbox = mailbox_of(client)
        await client.join("room")
        signal_pause_gap(node)
        if is_read:
            assert mailbox.take() is None
            assert gaps == [PAUSE]
        node.publish_nowait("room", 1)
        node.publish_nowait("room", 2)
        assert mailbox.take() is not None
        assert mailbox.take() is None
        assert gaps[-1] == OVERFLOW_GAP


def test_gap_of_too_many_channels_concerns_all():
    full = skipped(*map(str, range(MERGED_CHANNELS_MAX)))
    assert reported_for([full, skipped("more")]) == [GapMark(GapCause.SUBSCRIBE)]
