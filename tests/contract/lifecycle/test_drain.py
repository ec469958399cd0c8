"""`drain` and `flush` wait until all messages are acknowledged, or name the missing peers."""

import asyncio
import contextlib
import json
import signal
import threading
from contextlib import contextmanager

import pytest

from crdtpubsub import ClosedError, DrainError, Node, SyncNode, UnreachableError
from tests.contract.lifecycle.programs import next_line, outcome, started
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import PATIENT, WAIT_S, Resources, joined, message, nodes, until
from tests.support.processes.cluster import suspend
from tests.support.processes.scripts import script
from tests.support.systems import suspends

pytestmark = pytest.mark.net


def refuses_messages(node):
    try:
        node.publish_nowait("nobody", None)
    except ClosedError:
        return True
    return False


@async_test
async def test_drain_delivers_earlier_messages_and_refuses_new_ones(setup):
    async with setup.scopes(2, config=PATIENT) as [here, there]:
        theirs, mine = await joined(there, "theirs", "room"), await joined(here, "mine", "room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(there.node):
            for number in range(500):
                here.publish_nowait("room", [number, bytes(1000)])
            draining = asyncio.create_task(here.node.drain(timeout=6 * WAIT_S))
            await until(lambda: refuses_messages(here.node), timeout=3 * WAIT_S)
            assert not here.local_members("room")
            for call in (here.publish("room", "late"), mine.join("room")):
                with pytest.raises(ClosedError, match="draining"):
                    await call
            with pytest.raises(ClosedError, match="draining"):
                here.client("new")
            assert not draining.done()
        await draining
        assert theirs.pending == mine.pending == 500  # and no Exit
        for client in (theirs, mine):
            assert [(await message(client)).data[0] for _ in range(500)] == [*range(500)]
        await until(lambda: not there.node.peers())  # a goodbye
        with pytest.raises(ClosedError):
            await here.node.drain()


@async_test
async def test_drain_ends_many_memberships_without_exits():
    async with nodes(2) as (node, other):
        clients = [node.client(f"c{number}") for number in range(300)]
        for client in clients:
            await client.join("room")
        await other.wait_for("room", 300, timeout=WAIT_S)
        await node.drain(timeout=WAIT_S)
        await until(lambda: not other.count("room"))
        assert not any(client.pending for client in clients)


@async_test
async def test_drain_of_a_single_node_waits_for_nothing(monkeypatch):
    monkeypatch.setattr("crdtpubsub._protocol.waits.departure.CONFIRM_S", 600.0)
    async with Node() as node, asyncio.timeout(WAIT_S):
        client = await joined(node, "ann", "room")
        await node.publish("room", "mine")
        await node.drain(timeout=600)
        assert (await message(client)).data == "mine"
        with pytest.raises(ClosedError):
            await client.get()


@async_test
async def test_drain_reports_unacknowledged_replies_and_messages():
    async with nodes(2, config=PATIENT) as (node, stalls):
        worker, asker = node.client(), stalls.client()
        await worker.join("work")
        await asker.join("room")
        await asyncio.gather(node.wait_for("room"), stalls.wait_for("work"))
        asking = asyncio.create_task(stalls.request("work", "?", timeout=WAIT_S))
        question = await message(worker)
        async with stalled(stalls):
            assert question.reply("!")
            confirmed = asyncio.create_task(node.publish("room", 1, confirm=WAIT_S))
            await until(lambda: node.stats().counters.get("confirmed"))
            with pytest.raises(DrainError) as caught:
                await node.drain(timeout=0.1)
            assert caught.value.publications == {stalls.id: ("n1", 2)}
            assert (await confirmed).members == 0
        with contextlib.suppress(UnreachableError):
            await asking


@pytest.mark.slow
@async_test
async def test_close_ends_two_drains_with_an_error():
    async with nodes(2) as (node, other):
        await other.client("c").join("room")
        await node.wait_for("room", timeout=WAIT_S)
        async with stalled(other):
            node.publish_nowait("room", 1)
            draining = [asyncio.create_task(node.drain(timeout=WAIT_S)) for _ in range(2)]
            await until(lambda: node.draining)
            async with asyncio.timeout(WAIT_S):
                await node.close()
                outcomes = await asyncio.gather(*draining, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ClosedError, ClosedError]


@async_test
async def test_drain_that_is_cancelled_anywhere_closes():
    async with Node(name="other") as other:
        await other.client("c").join("room")
        before = Resources()

        async def attempt(cancelling):
            node = await Node(seeds=[other.endpoint]).start()
            for number in range(200):
                await node.client().join(f"room{number}")
            await node.wait_for("room", timeout=WAIT_S)
            node.publish_nowait("room", 1)
            await cancelling(node.drain(timeout=WAIT_S))
            await until(before.no_new_threads)

        assert await cancelled_everywhere(attempt) >= 3


@async_test
async def test_flush_timeout_names_the_peer_and_counts_its_missing_messages(setup):
    async with setup.scopes(2, config=PATIENT) as [here, there]:
        await joined(there, "ann", "room")
        await here.wait_for("room", timeout=WAIT_S)
        async with stalled(there.node):
            for _ in range(7):
                await here.publish("room", "plain")
            confirmed = asyncio.create_task(here.publish("room", "confirmed", confirm=WAIT_S))
            await until(lambda: here.node.stats().counters["confirmed"])
            with pytest.raises(DrainError, match="still running") as caught:
                await here.node.flush(timeout=0.05)
        assert caught.value.publications == {there.node.id: ("n1", 8)}
        await here.node.flush(timeout=WAIT_S)
        assert (await confirmed).complete


# ---------------------------------------------------------------- processes

READER = """
with SyncNode(name="reader") as node, node.subscribe("room", max_pending_bytes=2**32) as room:
    say("ready")
    sys.stdin.readline()
    while node.peers():  # until the goodbye
        time.sleep(0.01)
    room.close()
    say(*[message.data for message in room])
"""


@contextmanager
def hiccups(process):
    """Pause the process for half of the time, as if it lacked CPU time."""
    done = threading.Event()

    def stop_and_go():
        while not done.wait(0.03):
            suspend(process.pid)
            done.wait(0.03)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=stop_and_go)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        process.send_signal(signal.SIGCONT)


FLOOD = """
node = SyncNode().start()
node.wait_for("room", timeout=30)
receipts = [node.publish("room", number) for number in range(50_000)]
node.drain(timeout=60)
say(*[n for n, receipt in enumerate(receipts) if set(receipt.owners.values()) == {"queued"}])
os._exit(0)  # nothing that the drain has left behind can be sent now
"""


@pytest.mark.slow
@suspends
def test_drain_after_a_flood_to_a_slow_reader_loses_nothing():
    """Bare ZeroMQ lost 27,000 of 40,000 when its socket was closed, whatever its linger."""
    with started(READER) as reader:
        assert next_line(reader) == "ready"
        with started(FLOOD) as publisher, hiccups(reader):
            promised = next_line(publisher)
        assert len(promised.split()) > 5000
        assert outcome(reader) == (0, promised)


@pytest.mark.slow
@suspends
@async_test
async def test_drain_names_a_reader_that_died_and_what_it_lacks(caplog):
    with started(READER) as reader:
        async with Node() as node:
            await node.wait_for("room", timeout=WAIT_S)
            suspend(reader.pid)
            for number in range(1000):
                await node.publish("room", number)
            draining = asyncio.create_task(node.drain(timeout=60))
            await until(lambda: refuses_messages(node), timeout=3 * WAIT_S)
            reader.kill()
            with pytest.raises(DrainError, match=r"\d by reader"):
                await draining
    assert {"message(s) for reader at" in text for text in caplog.messages} == {True}


@async_test
async def test_drain_in_the_background_logs_what_was_not_acknowledged(caplog):
    async with nodes(2, config=PATIENT) as (node, stalls):
        await joined(stalls, "ann", "room")
        async with stalled(stalls):
            await node.publish("room", 1)
            await node.drain(timeout=0.2, wait=False)
            await until(lambda: "1 by n1" in caplog.text and not node.healthy)


PAUSED_PUBLISHER = """
import ctypes, json, sys, time
from crdtpubsub import SyncNode

libc = ctypes.PyDLL(None)  # its calls keep the GIL, so the I/O thread is paused too
sys.setswitchinterval(100)  # and after the pause, this thread runs first
with SyncNode(seeds=["{seed}"], wait_for_peers=False) as node:
    node.wait_for("jobs", timeout=20)
    libc.write(1, b"ready\\n", 6)
    libc.getchar()
    members = node.publish_nowait("jobs", "too late")
    while any(peer.state != "down" for peer in node.peers()):
        time.sleep(0.01)
    with node.subscribe("jobs", queue="workers") as jobs:
        job = jobs.get(timeout=20)
print(json.dumps([members, job.data]))
"""


def publish_after_a_drain():
    """Return how many workers the paused publisher still saw, and the job that it got back."""
    with (
        SyncNode("tcp://127.0.0.1:*") as worker,
        worker.subscribe("jobs", queue="workers"),
        script(PAUSED_PUBLISHER.format(seed=worker.endpoint)) as publisher,
    ):
        worker.drain(timeout=20)
        stdout, stderr = publisher.communicate("\n", timeout=60)
    assert stderr == ""
    return json.loads(stdout)


@pytest.mark.slow
def test_publisher_that_was_paused_during_a_drain_keeps_its_job():
    # An I/O thread that was paused with the node's lock runs first, and learns of the drain.
    runs = (publish_after_a_drain() for _ in range(10))
    assert next(job for members, job in runs if members) == "too late"
