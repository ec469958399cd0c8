"""`drain` and `flush` wait until all messages are acknowledged, or name the missing peers."""

import asyncio
import contextlib
import json

import pytest

from crdtpubsub import ClosedError, DrainError, Node, SyncNode, UnreachableError
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import PATIENT, WAIT_S, Resources, joined, message, nodes, until
from tests.support.processes.scripts import script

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
