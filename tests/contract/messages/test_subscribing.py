"""A client gets what is published after its `subscribe` or `join` has returned, or else a gap."""

import asyncio
from itertools import product

import pytest

from crdtpubsub import ConfigError, NotSeenError
from tests.contract.messages.helpers import ANY_PORT, read
from tests.contract.setups import also_on
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, never_skip_peers, stalled
from tests.support.nodes import PATIENT, WAIT_S, at_once, message, nodes

pytestmark = pytest.mark.net

JOINS = {
    "client": lambda _here, _other, client, name: client.join(name),
    "timeout": lambda _here, _other, client, name: client.join(name, timeout=WAIT_S),
    "queue": lambda _here, _other, client, name: client.join(name, queue="workers"),
    "invisible": lambda _here, _other, client, name: client.join(name, visible=False),
    "local address": lambda here, _other, client, name: here.join(name, client.address),
    "remote address": lambda _here, other, client, name: other.join(name, client.address),
    "many": lambda here, _other, client, name: here.join_many(iter([(name, client)])),
}


@pytest.fixture
def patient(monkeypatch):
    """On a busy machine, a healthy peer must not count as hung."""
    never_skip_peers(monkeypatch)


def tcp_nodes(count):
    """Start nodes that a test will stall. With pipes, no join would wait for their answers."""
    return nodes(count, bind=ANY_PORT, config=PATIENT)


@pytest.mark.usefixtures("patient")
@also_on("sharded")
@async_test
async def test_message_published_right_after_a_join_arrives(setup):
    async with setup.scopes(3) as [here, other, publisher]:
        client = here.client()
        for (name, join), job in product(JOINS.items(), range(10)):
            channel = f"{name}.{job}"
            await join(here, other, client, channel)
            assert (await publisher.publish(channel, job)).members >= 1, channel
            assert await read(client, 1) == [job]


async def subscribe_and_receive(here, there, kind):
    for job in range(8):
        channel = f"job.{kind}.{job}"
        names = () if kind == "pattern" else (channel,)
        options = {} if kind == "channel" else {kind: f"{channel}*"}
        async with await here.subscribe(*names, **options) as messages:
            await there.publish(channel, job)
            assert await read(messages, 1) == [job]


KINDS = ("channel", "pattern", "queue")


@pytest.mark.usefixtures("patient")
@also_on("sharded", "blocking")
@async_test
async def test_message_published_right_after_a_subscribe_arrives_on_a_new_node(setup):
    async with setup.scopes(2) as [seed, there]:
        for kind in KINDS:
            async with setup.node(seed, wait_for_peers=False) as new:
                await subscribe_and_receive(setup.scope(new), there, kind)


# ---------------------------------------------------------------- a peer that does not answer


@pytest.mark.usefixtures("patient")
@async_test
async def test_join_does_not_wait_if_told_so_or_for_a_client_without_a_queue():
    async with tcp_nodes(3) as (here, other, busy):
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


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("is_remote", [False, True])
@async_test
async def test_timeout_of_a_join_names_the_peer_and_keeps_the_member(is_remote):
    async with tcp_nodes(3) as (here, other, busy):
        client = here.client()
        caller = other if is_remote else here
        with io_thread_busy(busy), pytest.raises(NotSeenError) as raised:
            await caller.join("room", client.address, timeout=1)
        assert [*raised.value.missing] == [busy.id]
        assert client.channels == ("room",)


@pytest.mark.usefixtures("patient")
@async_test
async def test_timeout_of_a_join_gives_no_gap_to_a_client_that_waits_on():
    gaps = []
    async with tcp_nodes(2) as (here, busy):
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


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
@async_test
async def test_wait_can_be_declined_or_cancelled_and_ends_with_scope_and_node():
    async with tcp_nodes(2) as [node, hung], stalled(hung), asyncio.timeout(WAIT_S):
        with pytest.raises(ConfigError, match="wait must be"):
            node.subscribe("a", wait="all")
        declined = at_once(node.subscribe("a", wait=False).__aenter__())
        unentered = node.subscribe("a")
        with pytest.raises(TimeoutError, match="no message"):
            await unentered.get(timeout=0)
        assert declined.client.channels == unentered.client.channels == ("a",)

        scope = node.scope("s")
        cancelled, of_node, of_scope = [
            asyncio.ensure_future(x.subscribe("b")) for x in (node, node, scope)
        ]
        await asyncio.sleep(0)  # the tasks begin to wait
        assert node.count("b") + scope.count("b") == 3
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert node.count("b") == 1
        assert not of_scope.done()
        await scope.close()
        assert (await of_scope).client.channels == ()
        assert not of_node.done()
        await node.close()
        assert (await of_node).client.closed
