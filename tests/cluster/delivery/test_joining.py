"""After `join` has returned, the client gets what any node publishes."""

import asyncio

import pytest

from crdtpubsub import NotSeenError
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, never_skip_peers
from tests.support.nodes import PATIENT, WAIT_S, at_once, message, nodes, until

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"

JOINS = {
    "client": lambda _here, _other, client, name: client.join(name),
    "timeout": lambda _here, _other, client, name: client.join(name, timeout=WAIT_S),
    "queue": lambda _here, _other, client, name: client.join(name, queue="workers"),
    "invisible": lambda _here, _other, client, name: client.join(name, visible=False),
    "local address": lambda here, _other, client, name: here.join(name, client.address),
    "remote address": lambda _here, other, client, name: other.join(name, client.address),
    "many": lambda here, _other, client, name: here.join_many([(name, client)]),
}


@pytest.fixture
def patient(monkeypatch):
    """A peer that does not answer is not skipped."""
    never_skip_peers(monkeypatch)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("join", JOINS)
@async_test
async def test_message_published_right_after_a_join_arrives(join, sharded):
    async with nodes(3) as three:
        here, other, publisher = [node.scope("s", sharded=sharded) for node in three]
        await asyncio.gather(*[node.met(2, timeout=WAIT_S) for node in three])
        client = here.client()
        for job in range(20):
            await JOINS[join](here, other, client, f"job.{job}")
            assert (await publisher.publish(f"job.{job}", job)).members >= 1
            assert (await message(client)).data == job


@pytest.mark.usefixtures("patient")
@async_test
async def test_join_does_not_wait_if_told_so_or_for_a_client_without_a_queue():
    async with nodes(3, bind=BIND, config=PATIENT) as (here, other, busy):
        client = here.client()
        listed = here.client(max_pending=0)
        with io_thread_busy(busy):
            at_once(client.join("a", wait=False))
            at_once(listed.join("b"))
            at_once(here.join_many([("c", client)], wait=False))
            at_once(here.join_many([("d", listed)]))
            async with asyncio.timeout(WAIT_S):
                await other.join("e", client.address, wait=False)
                await other.join("f", listed.address)
        assert client.channels == ("a", "c", "e")
        assert listed.channels == ("b", "d", "f")


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("is_remote", [False, True])
@async_test
async def test_timeout_of_a_join_names_the_peer_and_keeps_the_member(is_remote):
    async with nodes(3, bind=BIND, config=PATIENT) as (here, other, busy):
        client = here.client()
        caller = other if is_remote else here
        with io_thread_busy(busy), pytest.raises(NotSeenError) as raised:
            await caller.join("room", client.address, timeout=1)
        assert [*raised.value.missing] == [busy.id]
        assert client.channels == ("room",)


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_join_skips_a_hung_peer_and_the_client_gets_a_gap():
    gaps = []
    async with nodes(2, bind=BIND, config=PATIENT) as (here, hung):
        client = here.client(on_gap=lambda: gaps.append(None))
        with io_thread_busy(hung):
            await client.join("room", timeout=WAIT_S)
        reading = asyncio.create_task(client.get())  # `on_gap` runs in a read
        await until(lambda: gaps)
        reading.cancel()


@pytest.mark.usefixtures("patient")
@async_test
async def test_timeout_of_a_join_gives_no_gap_to_a_client_that_waits_on():
    gaps = []
    async with nodes(2, bind=BIND, config=PATIENT) as (here, busy):
        hasty = here.client(on_gap=lambda: gaps.append("hasty"))
        waiting = here.client(on_gap=lambda: gaps.append("waiting"))
        with io_thread_busy(busy):
            joining = asyncio.create_task(waiting.join("room"))
            with pytest.raises(NotSeenError):
                await hasty.join("room", timeout=0.05)
        await joining
        await busy.publish("room", 1)
        assert [(await message(client)).data for client in (hasty, waiting)] == [1, 1]
        assert gaps == ["hasty"]
