"""Start, close and fork, with races and stalled peers."""

import asyncio
import logging
import threading

import pytest

from crdtpubsub import ClosedError, Lost, Node, SyncNode
from crdtpubsub._runtime.runtime import Runtime
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, mailbox_of, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, in_a_child, message, nodes, until, wait_until

pytestmark = pytest.mark.net


def test_close_just_before_the_thread_runs_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The start gives up and must wake the waiting `close`."""
    node = SyncNode()
    closer = threading.Thread(target=node.close, daemon=True)

    def close_meanwhile(runtime: Runtime) -> None:
        closer.start()
        wait_until(lambda: runtime.status.closing and runtime.end_bell)

    monkeypatch.setattr("crdtpubsub._api.node.register_started", close_meanwhile)
    with pytest.raises(ClosedError):
        node.start()
    closer.join(WAIT_S)
    assert not closer.is_alive()


@async_test
async def test_close_sends_goodbyes_and_then_waits_for_a_slow_peer() -> None:
    async with nodes(3, config=PATIENT) as (node, slow, reads):
        clients = [other.client("c", max_pending_bytes=2**30) for other in (slow, reads)]
        for client in clients:
            await client.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(slow):
            for number in range(100):
                node.publish_nowait("room", [number, b"x" * 5000])
            closing = asyncio.create_task(node.close())
            await until(lambda: [peer.name for peer in reads.peers()] == ["n1"])
            assert not closing.done()
        await closing
        await until(lambda: [peer.name for peer in slow.peers()] == ["n2"])
        for client in clients:
            got = [(await message(client)).data[0] for _ in range(100)]  # type: ignore[index]
            assert got == list(range(100))


@pytest.mark.slow
@async_test
async def test_changes_made_before_close_reach_a_slow_peer() -> None:
    async with nodes(2, config=PATIENT) as (node, slow):
        clients = [slow.client(f"c{number}") for number in range(10_000)]
        for client in clients:  # two channels, so the removed sequence numbers are not one range
            await client.join("stays")
            await client.join("ends")
        await node.wait_for("ends", len(clients), timeout=WAIT_S)
        async with stalled(slow):
            await node.del_channel("ends")
            assert node.stats().counters["outbox_bytes"] > 0
            closing = asyncio.create_task(node.close())
            await until(lambda: runtime_of(node).status.closing)
        await closing
        await until(lambda: not slow.count("ends"))
        assert slow.count("stays") == len(clients)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["alive", "suspect", "down"])
def test_messages_that_a_hung_peer_did_not_take_are_reported(
    caplog: pytest.LogCaptureFixture, state: str
) -> None:
    @async_test
    async def scenario() -> None:
        async with nodes(2) as (node, hangs):
            await hangs.client("c").join("room")
            await node.wait_for("room", timeout=WAIT_S)
            notices = node.events()
            async with stalled(hangs):
                for number in range(100):
                    node.publish_nowait("room", [number, b"x" * 5000])
                await until(lambda: state == "alive" or node.peers()[0].state in (state, "down"))
                await asyncio.wait_for(node.close(), WAIT_S)
            lost = [notice async for notice in notices if isinstance(notice, Lost)]
            assert sum(notice.publications for notice in lost) == 100
            counters = core_of(node).snapshot()
            unsure = counters["publications_unacknowledged"]
            assert counters["publications_unsent"] + unsure == 100
            await until(lambda: not hangs.peers())  # it hears the goodbye when it goes on

    scenario()
    (warning,) = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert warning.startswith("n0: closed, and dropped")
    assert ": 100 for n1" in warning


@async_test
async def test_close_does_not_report_a_slow_peer_as_down(caplog):
    async with nodes(2) as (node, slow), slow.subscribe("room"):
        await node.wait_for("room", timeout=WAIT_S)
        core_of(node).status.limit_close(0.001)
        async with stalled(slow):
            node.publish_nowait("room", None)
            await node.close()
    await until(lambda: "closed, and dropped" in caplog.text)
    assert ": 1 for n1\n" in caplog.text


@async_test
async def test_forked_worker_may_start_a_node_while_a_message_waits() -> None:
    """The child must not take the event loop of its parent for its own."""

    def start_node() -> None:
        async def starts() -> None:
            async with Node():
                pass

        asyncio.run(starts())

    async with Node() as node:
        jobs = await node.subscribe("jobs")

        async def work() -> list[str]:
            await jobs.get()
            return in_a_child([start_node])

        working = asyncio.create_task(work())
        await until(lambda: len(mailbox_of(jobs.client).bell))
        await node.publish("jobs", 1)
        assert await working == ["None"]
