"""An interrupt, or another thread, at each point of a read loses and repeats no message."""

from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from crdtpubsub import ClosedError, Exit, Message, Node, NodeId, SyncNode, WouldBlockError
from crdtpubsub._protocol.delivery.jobs.job import Job
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._protocol.wire.payload import pack
from crdtpubsub._runtime.clients.job_message import build_job_messages
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Run
from tests.contract.helpers import SENDER, data_of
from tests.support.coroutines import async_test
from tests.support.delivery_faults import advance_message_clock
from tests.support.internals import mailbox_of
from tests.support.interrupts import everywhere, interrupted

pytestmark = pytest.mark.net

TRIED = 200
"""An upper bound on interrupt points: the I/O thread may already have done the work."""


def numbered(number):
    return Message("room", str(number).encode(), SENDER, {})


def numbers(client):
    return data_of(mailbox_of(client).take_many(1024))


# ---------------------------------------------------------------- one queue


@pytest.mark.parametrize("at_most", [100, 2])
def test_interrupt_in_take_many_loses_and_repeats_nothing(at_most):
    run = [numbered(3), numbered(4), numbered(5)]
    items = [numbered(0), Exit("room", "removed"), *run, numbered(1), numbered(2)]
    for place in range(1000):
        mailbox = Mailbox(options=ClientOptions(max_pending=9, overflow="drop_oldest"))
        for item in items:
            if isinstance(item, Exit):
                mailbox.put_exit(item)
            elif item is run[0]:
                mailbox.put_run(Run.of(run))
            elif item not in run:
                mailbox.put(item)
        taken = []

        def take(mailbox=mailbox, taken=taken):
            taken += mailbox.take_many(at_most)

        broken = interrupted(place, take)
        left, left_bytes = len(mailbox), mailbox.pending_bytes
        rest = mailbox.take_many(100)
        assert taken + rest == items, place
        assert (left, left_bytes) == (len(rest), sum(isinstance(x, Message) for x in rest))
        assert (len(mailbox), mailbox.pending_bytes) == (0, 0)
        if not broken:
            break
    assert place >= 3


@pytest.mark.parametrize("bound", [{"max_pending": 12}, {"max_pending_bytes": 12}])
@pytest.mark.parametrize("made", [True, False])
def test_run_evicts_the_oldest_messages(bound, made):
    """Even after an interrupt the batch is queued, drops are counted, and exits stay."""

    def run(first):
        payloads = [bytes([first + n]) for n in range(5)]
        if made:
            return Run.of([Message("room", payload, SENDER, {}) for payload in payloads])
        return Run("room", SENDER, payloads)

    broken, place = True, 0
    while broken:
        lost = []
        node = QueueTotals(lambda _client, messages, lost=lost: lost.append(messages))
        mailbox = Mailbox(fan_out=node, options=ClientOptions(**bound))
        mailbox.put_exit(Exit("hall", "removed"))
        for first in (0, 10, 20):
            broken = interrupted(
                place if first == 20 else 9999, partial(mailbox.put_run, run(first))
            )
        if broken and len(mailbox) == 11:  # before it has begun: all or nothing
            assert (mailbox.pending_bytes, mailbox.dropped) == (10, 0)
            mailbox.put_run(run(20))
        assert (len(mailbox), mailbox.pending_bytes, mailbox.dropped) == (13, 12, 3), place
        assert broken or sum(lost) == 3
        notice, *left = mailbox.take_many(100)
        assert notice == Exit("hall", "removed")
        payloads = [item.payload[0] for item in left if isinstance(item, Message)]
        assert payloads == [3, 4, 10, 11, 12, 13, 14, 20, 21, 22, 23, 24]
        place += 1
    assert place > 3


def test_interrupt_among_expired_messages_loses_no_fresh_one(monkeypatch):
    place, broken = 0, True
    while broken:
        mailbox = Mailbox(fan_out=QueueTotals())
        mailbox.limit_age(3600)
        advance_message_clock(monkeypatch, 0)
        for stale in map(numbered, range(1, 9)):
            mailbox.put(stale)
        advance_message_clock(monkeypatch, 7200)
        mailbox.put(fresh := numbered(0))
        if broken := interrupted(place, partial(mailbox.take_many, 100)):
            assert mailbox.take_many(100) == [fresh], place
        assert mailbox.expired == 8, place
        place += 1


@pytest.mark.parametrize("at_most", [None, 1, 10])
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batched"])
def test_client_that_closes_during_a_read_leaves_no_bytes_in_the_totals(at_most, batched):
    """Another thread may run `forget` at any call inside the read."""

    def read(*, closed_at):
        totals, place = QueueTotals(), count()
        mailbox = Mailbox(fan_out=totals)
        if batched:
            mailbox.put_run(Run("room", SENDER, [pack(n) for n in range(3)]))
        else:
            mailbox.put(numbered(0))
        places = everywhere(
            mailbox.take if at_most is None else partial(mailbox.take_many, at_most),
            lambda: next(place) == closed_at and mailbox.forget(),
        )
        assert totals.queued_bytes == 0 or closed_at < 0, closed_at
        return places

    places = read(closed_at=-1)
    assert places > 0
    for at in range(places):
        read(closed_at=at)


def test_two_readers_report_a_gap_once_and_keep_the_order():
    """The second reader runs at each point of the first one's reads."""

    def read_twice(node, second_at):
        gaps, first, second, place = [], [], [], count()
        client = node.client(max_pending=3, overflow="drop_newest", on_gap=lambda: gaps.append(1))
        for number in range(4):  # 3 is dropped
            node.send(client.address, number)
        assert [item.data for item in client.get_many(2)] == [0, 1]
        for number in (4, 5):
            node.send(client.address, number)
        client.close()

        def read(batches):
            with suppress(ClosedError, WouldBlockError):
                while True:
                    batches.append([item.data for item in client.get_many()])

        places = everywhere(lambda: read(first), lambda: next(place) == second_at and read(second))
        assert [[2], [4, 5]] in (first + second, second + first), second_at
        assert len(gaps) == 1, second_at
        return places

    with SyncNode() as node:
        places = read_twice(node, -1)
        assert places > 10
        for at in range(places):
            read_twice(node, at)


# ---------------------------------------------------------------- the local fan-out


@async_test
async def test_interrupt_anywhere_loses_and_doubles_nothing():
    """An interrupt during one client's read must not lose another client's messages."""
    async with Node() as node:
        clients = [node.client(max_pending=1000) for _ in range(4)]
        for client in clients:
            await client.join("room")
        number, broken = 0, []
        for place in range(TRIED):
            for _ in range(3):
                node.publish_nowait("room", number)
                number += 1
            broken.append(interrupted(place, lambda: clients[0].pending))
        assert any(broken)
        assert not broken[-1], "there are more places"
        for client in clients:
            assert numbers(client) == list(range(number))
        assert node.stats().counters["delivered"] == 4 * number


@pytest.mark.slow
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_interrupt_with_full_queues_loses_only_counted_messages(overflow):
    async with Node() as node:
        broken = []
        for place in range(TRIED):
            clients = [node.client(max_pending=2, overflow=overflow) for _ in range(3)]
            for client in clients:
                await client.join("room")
            for number in range(3):
                node.publish_nowait("room", number)
            broken.append(interrupted(place, lambda: clients[0].pending))  # noqa: B023
            for client in clients:
                assert numbers(client) == ([1, 2] if overflow == "drop_oldest" else [0, 1])
                assert (client.dropped, client.closed) == (1, overflow == "close")
                await client.close()
        assert any(broken)
        assert not broken[-1], "there are more places"
        assert node.stats().counters["mailbox_dropped"] == 3 * TRIED


@pytest.mark.parametrize("first", [True, False])
@async_test
async def test_interrupt_anywhere_in_a_read_loses_and_repeats_nothing(first):
    """An immediate read bypasses the queue, whether its client reads first or after another."""
    async with Node() as node:
        clients = [node.client(max_pending=1000) for _ in range(3)]
        read = [[] for _ in clients]
        for client in clients:
            await client.join("room")

        def take(number):
            read[number] += mailbox_of(clients[number]).take_many(1024)

        place, sent, broken = 0, 0, True
        while broken:
            for _ in range(3):
                node.publish_nowait("room", sent)
                sent += 1
            if not first:
                take(1)
            broken = interrupted(place, lambda: take(0))
            take(0)
            place += 1
        assert place >= 3
        for number in range(3):
            take(number)
            assert [message.data for message in read[number]] == list(range(sent))
        assert node.stats().counters["delivered"] == 3 * sent


# ---------------------------------------------------------------- recalled jobs


QUEUE = QueueName("shop", "jobs", "workers")


def mailbox_with_twelve_jobs():
    mailbox = Mailbox()
    loans = [Job(x, b"\x01", {}, b"", 1, 0.0, NodeId("owner"), QUEUE) for x in range(12)]
    messages = build_job_messages(loans, None, None)
    for at in range(0, 12, 3):
        run = Run.of(messages[at : at + 3])
        mailbox.put_jobs([run], run.count, run.size_bytes, goes_first=False)
    return mailbox


def test_interrupted_recall_removes_all_of_its_jobs_or_none():
    for place in count():
        mailbox = mailbox_with_twelve_jobs()
        is_broken = interrupted(place, partial(mailbox.remove_jobs, {1, 3, 4, 7}))
        totals = mailbox.queued, mailbox.queued_bytes
        left = [message.job.id for message in mailbox.take_many(100)]
        assert totals == (len(left), len(left))
        assert left == [0, 2, 5, 6, 8, 9, 10, 11] or (is_broken and left == [*range(12)])
        if not is_broken:
            break
