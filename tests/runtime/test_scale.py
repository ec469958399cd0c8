"""The cost of single steps inside a node, measured in interpreter steps instead of time."""

from functools import partial

import pytest

from crdtpubsub import Exit, Message, Node, NodeId
from crdtpubsub._protocol.engine.effects import Deliver
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import JOB, Batch
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.steps import steps

pytestmark = pytest.mark.net

FEW = 100
MANY = 400


def held(node, act):
    """Count the steps that `act` takes while the node's lock is held."""
    return steps(act, core_of(node).lock.mutex._is_owned)  # noqa: SLF001


@async_test
async def test_large_reads_hold_the_lock_for_constant_time():
    """Scanning 100,000 members or channels under the lock would hold it for 0.2 s."""
    async with Node() as node:
        ann = node.client("ann")
        reads = {
            "members": partial(node.members, "room", include_down=True),
            "channels": node.channels,
            "local_channels": node.local_channels,
            "client.channels": lambda: ann.channels,
        }
        costs = dict.fromkeys(reads, 0)
        for count in (FEW, MANY):
            await node.join_many(("room", node.client()) for _ in range(count))
            await node.join_many((f"room-{n}", ann) for n in range(count))
            for what, read in reads.items():
                assert len(read()) >= count
                before, costs[what] = costs[what], held(node, read)
                assert count == FEW or costs[what] <= before, what


def deliver_job(node, record):
    """Deliver a job as if it came from another node."""
    core = core_of(node)
    sender = NodeId("f" * 32)
    segments = core.engine.arrivals.route(record.envelopes, len(record.payloads), sender)
    with core.lock:
        core.receiver.deliver(Deliver(sender, record, segments))


@async_test
async def test_cost_of_a_job_does_not_depend_on_the_group_size():
    """Neither sender nor receiver may scan the whole group for each message."""
    costs: list[tuple[int, int]] = []
    for count in (FEW, MANY):
        async with Node(cluster=f"of-{count}") as node:  # or it takes up the other's saved jobs
            workers = [node.client(f"{n:03}") for n in range(count)]
            await node.join_many((("jobs", worker) for worker in workers), queue="workers")
            node.publish_nowait("jobs", "first")
            publish = partial(node.publish_nowait, "jobs", 1, exclude=workers[7])
            to = envelope_of(JOB, DEFAULT_SCOPE, "jobs", "050", "workers")
            record = Batch((to,), (b"\x01",), (), (1,), (b"",))
            costs.append((steps(publish), steps(partial(deliver_job, node, record))))
            assert sum(worker.pending for worker in workers) == 3
    assert costs[1][0] < 1.5 * costs[0][0]
    assert costs[1][1] < 1.5 * costs[0][1]


def test_full_queue_does_not_scan_its_exits_for_each_message():
    """Exits are never dropped, so a client that does not read may have thousands."""
    costs: list[int] = []
    for count in (FEW, MANY):
        mailbox = Mailbox(options=ClientOptions(max_pending=2, overflow="drop_oldest"))
        for n in range(count):
            mailbox.put_exit(Exit(f"room-{n}", "removed"))
        record = [Message("room", bytes([n]), NodeId("a"), {}) for n in range(6)]
        for message in record[:3]:
            mailbox.put(message)
        costs.append(steps(partial(mailbox.put, record[3])))
        assert mailbox.take() == Exit("room-0", "removed")
        mailbox.put(record[4])
        mailbox.put_exit(Exit("hall", "removed"))
        mailbox.put(record[5])
        rest = mailbox.take_many(2 * count)
        assert rest[count - 1 :] == [record[4], Exit("hall", "removed"), record[5]]
    assert costs[1] == costs[0]
