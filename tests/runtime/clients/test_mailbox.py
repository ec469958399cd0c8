"""A client's queue, checked against a naive model, and its use of the node's lock."""

import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import dropwhile, takewhile
from typing import Any, get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtpubsub import Exit, Message, PayloadError
from crdtpubsub._protocol.wire.payload import pack, unpack
from crdtpubsub._runtime.clients.mailbox import (
    READ_STEPS_MAX,
    ClientOptions,
    Mailbox,
    Overflow,
    QueueTotals,
)
from crdtpubsub._runtime.clients.message import Run
from crdtpubsub._util.concurrency.core_lock import CoreLock
from tests.contract.helpers import SENDER
from tests.support.gaps import GAP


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


def test_headers_count_and_an_empty_queue_takes_any_size():
    mailbox = Mailbox(
        options=ClientOptions(max_pending=9, max_pending_bytes=10, overflow="drop_newest")
    )
    assert mailbox.put(Message("room", bytes(100), SENDER, {}))
    assert not mailbox.put(numbered(1))
    assert mailbox.take() is not None
    assert mailbox.put(Message("room", b"1", SENDER, {"trace": "1234"}))
    assert mailbox.pending_bytes == 10
    assert not mailbox.put(numbered(1))
    assert mailbox.dropped == 2


def test_queue_of_default_size_takes_a_burst_of_small_messages():
    mailbox = Mailbox(options=ClientOptions(overflow="drop_oldest"))
    for number in range(1000):
        assert mailbox.put_run(Run("room", SENDER, [pack([number, n]) for n in range(100)]))
    assert (len(mailbox), mailbox.dropped) == (100_000, 0)
    few = Mailbox(options=ClientOptions(max_pending_bytes=10000, overflow="drop_oldest"))
    for number in range(2000):
        few.put(numbered(number % 10))
    assert (len(few), few.dropped) == (1024, 976)


def test_full_queue_of_small_messages_needs_little_memory():
    """Messages that are dropped are not unpacked first."""
    mailbox = Mailbox(options=ClientOptions(max_pending_bytes=1024 * 1024, overflow="drop_oldest"))
    pack({"n": 0})  # creates the packers, whose buffers would count
    tracemalloc.start()
    try:
        for number in range(200):
            run = Run("room", SENDER, [pack({"n": number * 100 + n}) for n in range(100)])
            assert mailbox.put_run(run)
        del run
        taken_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(mailbox), mailbox.dropped) == (8192, 20_000 - 8192)
    assert (taken_bytes - mailbox.pending_bytes) / len(mailbox) < 100


@pytest.mark.parametrize("pad", [b"", bytes(5000)], ids=["small", "big"])
def test_one_unreadable_message_in_a_batch_leaves_the_others(pad):
    for payloads in ([pack(1), b"\xc1", pack(pad)], [pack(1), pack(2), pack(pad)]):
        for payload, message in zip(
            payloads, Run("room", SENDER, payloads).messages(), strict=True
        ):
            if payload == b"\xc1":
                with pytest.raises(PayloadError):
                    _ = message.data
            else:
                assert message.data == unpack(payload)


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


@pytest.mark.slow
def test_reader_beside_a_full_queue_does_not_stop_the_node():
    """`drop_oldest` looks at the oldest item while a reader in another thread takes it."""
    lock = CoreLock(lambda: None)
    mailbox = Mailbox(
        fan_out=QueueTotals(lock=lock), options=ClientOptions(max_pending=1, overflow="drop_oldest")
    )
    taken = []
    done = threading.Event()

    def read():
        while not done.is_set() or len(mailbox):
            if (item := mailbox.take()) is not None:
                taken.append(item)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    reader = threading.Thread(target=read)
    reader.start()
    try:
        for number in range(60_000):
            with lock:
                mailbox.put(Message("room", b"", SENDER, {}))
                if number % 3 == 0:
                    mailbox.put_exit(Exit("room", "removed"))
    finally:
        done.set()
        reader.join()
        sys.setswitchinterval(interval_s)
    exits = [item for item in taken if isinstance(item, Exit)]
    assert len(exits) == 20_000, "an Exit is never dropped"
    assert len(taken) - len(exits) + mailbox.dropped == 60_000
    assert mailbox.put(Message("room", b"", SENDER, {}))


def test_has_batch_stays_set_until_all_is_queued():
    """A reader in another thread must wait for the rest, because no wake-up follows."""
    due_meanwhile = []
    mailbox = Mailbox(
        fan_out=QueueTotals(lambda *_: due_meanwhile.append(mailbox.has_batch)),
        options=ClientOptions(max_pending=2),
    )
    mailbox.has_batch = True
    mailbox.put_singly(Run("room", SENDER, [b"1", b"2", b"3"]))
    assert due_meanwhile == [True]
    assert not mailbox.has_batch


class ObservedLock(CoreLock):
    """Calls `before` ahead of each acquisition that may wait."""

    def __init__(self, before):
        super().__init__(lambda: None)
        self.before = before

    def __enter__(self):
        self.before()
        return super().__enter__()


@pytest.mark.parametrize("expired", [False, True])
def test_read_of_a_long_queue_releases_the_lock_in_between(expired):
    lengths, total = [], 3 * READ_STEPS_MAX
    totals = QueueTotals(lock=ObservedLock(lambda: lengths.append(len(mailbox))))
    mailbox, messages = Mailbox(fan_out=totals), [*map(numbered, range(total))]
    if expired:
        mailbox.limit_age(1e-9)
    for message in messages:
        mailbox.put(message)
    assert mailbox.take_many(total) == ([] if expired else messages)
    assert lengths == [*range(total, 0, -READ_STEPS_MAX)]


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


@pytest.mark.parametrize("at_most", [1, 2, 9])
@pytest.mark.parametrize("expiring", [False, True])
def test_payloads_are_unpacked_without_the_lock(at_most, expiring, monkeypatch):
    totals, locked = QueueTotals(), []
    totals.expiring = expiring
    monkeypatch.setattr(
        "crdtpubsub._runtime.clients.message.unpack_many",
        lambda _: locked.append(totals.lock.held_here()),
    )
    mailbox = Mailbox(fan_out=totals)
    mailbox.put_run(Run("room", SENDER, [pack(n) for n in range(3)]))
    assert [message.data for message in mailbox.take_many(at_most)] == [0, 1, 2][:at_most]
    assert locked == [False]
