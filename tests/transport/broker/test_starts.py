"""A node starts while its broker is down, or while the other nodes are reconnecting.

`tests/sim/failures` judges the protocol in an outage. These tests add `flush`, `drain` and `close`
of the runtime, which the simulator does not run.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, DrainError, Exit, Node, NotSeenError
from crdtpubsub._api.for_integrations.starting import publish_and_flush
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub.coordination import request_all
from tests.support.brokers import brokered
from tests.support.coroutines import async_test
from tests.support.internals import core_of, is_learning
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, joined, until
from tests.support.ports import free_port
from tests.transport.broker.helpers import behind_a_line, only

pytestmark = [pytest.mark.net, only("redis")]


@asynccontextmanager
async def cut_off(broker, **options):
    """Yield a new node, and its line to the broker, which refuses connections until `listen`."""
    line = Line(broker.port)
    line.port = free_port()
    try:
        url = f"{broker.kind}://127.0.0.1:{line.port}"
        async with Node(broker=url, wait_for_peers=False, **options) as node:
            yield node, line
    finally:
        await line.close()


@async_test
async def test_script_that_never_reached_its_broker_warns(broker, caplog):
    broker.kill()
    async with Node(broker=broker.url, wait_for_peers=False) as node:
        await node.publish("room", "lost")
    await until(lambda: "missed 1 message(s)" in caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["flush", "drain"])
@async_test
async def test_wait_for_delivery_fails_until_the_broker_is_reached(broker, end):
    async with brokered(broker.url) as (reader,):
        client = await joined(reader, "reader", "room")
        async with cut_off(broker) as (script, line):
            await script.flush(timeout=0.1)  # nothing is owed yet
            for number in range(2):
                await script.publish("room", number)
            with pytest.raises(DrainError) as raised:
                await getattr(script, end)(timeout=0.3)
            ((name, count),) = raised.value.publications.values()
            assert (str(line.port) in name, count, client.pending) == (True, 2, 0)
            if end == "flush":
                await line.listen()
                await script.flush(timeout=3 * WAIT_S)
                assert [x.data for x in await client.get_many(timeout=0)] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["close", "drain"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_node_that_gave_up_its_log_causes_a_gap_even_if_it_ends_at_once(broker, end):
    """The reader starts after the script. It answers only once the script has begun to end."""
    async with cut_off(broker, config=Config(resume_s=0.1)) as (script, line):
        await until(lambda: not is_learning(script))
        async with brokered(broker.url) as (reader,):
            gaps = []
            room = await reader.subscribe("room", on_gap=lambda: gaps.append(1))
            await script.publish("room", "too late")
            with core_of(reader).lock:
                await line.listen()
                await until(lambda: script.connected)
                ending = asyncio.create_task(getattr(script, end)())
                await asyncio.wait([ending], timeout=0.2)  # a script that does not wait has ended
            await ending
            reading = asyncio.create_task(room.handle(list))
            await until(lambda: gaps)
            await room.close()
            await reading


@pytest.mark.slow
@async_test
async def test_new_node_confirms_no_join_until_the_broker_is_reached(broker):
    async with brokered(broker.url) as (peer,), cut_off(broker) as (new, line):
        with pytest.raises(NotSeenError, match=str(line.port)):
            await new.client("ann").join("room", wait="all", timeout=0.3)
        syncing = asyncio.create_task(new.synced(timeout=3 * WAIT_S))
        await line.listen()
        await syncing
        assert [member.id for member in peer.members("room")] == ["ann"]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["drain", "request", "request_all", "del_channel"])
@async_test
async def test_node_that_starts_in_an_outage_waits_for_those_that_reconnect_later(
    broker, call, monkeypatch
):
    async def act():
        match call:
            case "drain":
                await script.publish("room", "ping")
                await script.drain(timeout=WAIT_S)
            case "request":
                await script.request("room", "ping", timeout=WAIT_S)
            case "request_all":
                assert len(await request_all(script, "room", "ping", timeout=2 * WAIT_S)) == 1
            case "del_channel":
                await until(lambda: script.connected)
                assert await script.del_channel("room") == 1

    async with behind_a_line(broker) as (reader, readers_line):
        client = await joined(reader, "reader", "room")
        await readers_line.close()
        monkeypatch.setattr(discovery, "BROKER_RECONNECT_S", 4.0)  # for a busy machine
        async with cut_off(broker) as (script, line), asyncio.TaskGroup() as tasks:
            await until(lambda: core_of(script).engine.cluster.doubts.unreached_broker)
            tasks.create_task(act())
            await line.listen()
            await until(lambda: core_of(script).engine.brokered.has_roll)
            await readers_line.listen()
            async with asyncio.timeout(WAIT_S):
                item = await client.get()
            if call == "del_channel":
                assert isinstance(item, Exit)
            else:
                assert item.data == "ping"
                if call != "drain":
                    await item.reply("pong")


# ---------------------------------------------------------------- a broker without other nodes


@pytest.fixture
def endless_wait(monkeypatch):
    """A node that finds no other one waits for those that may be reconnecting."""
    monkeypatch.setattr(discovery, "ALONE_S", 3600)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["flush", "drain", "close", "emit"])
@async_test
async def test_script_keeps_its_message_for_the_only_worker_that_is_reconnecting(
    broker, end, monkeypatch
):
    async with behind_a_line(broker) as (worker, line), worker.subscribe("jobs", queue="w") as jobs:
        await line.close()
        await until(lambda: not worker.connected)
        monkeypatch.setattr(discovery, "ALONE_S", 5.0)  # a busy machine reconnects late
        async with Node(broker=broker.url) as script:
            if end == "emit":  # as the integrations do, which do not wait for the worker
                await publish_and_flush(script, "jobs", "mail", 0.01)
                await line.listen()
            else:
                await script.publish("jobs", "mail")
                await asyncio.gather(getattr(script, end)(), line.listen())
            assert (await jobs.get(timeout=WAIT_S)).data == "mail"


@pytest.mark.usefixtures("endless_wait")
@async_test
async def test_timeout_of_the_wait_on_an_empty_broker_is_no_error(broker, caplog):
    async with Node(broker=broker.url) as script:
        await script.publish("jobs", "mail")
        await script.flush(timeout=0.01)
        await script.drain(timeout=0.01)
    assert "closed" not in caplog.text


@async_test
async def test_wait_on_an_empty_broker_ends_with_the_replay_log(broker, monkeypatch):
    monkeypatch.setattr(discovery, "ALONE_S", 3600)
    async with Node(broker=broker.url, config=Config(resume_s=0.5)) as script:
        await script.publish("jobs", "mail")
        await asyncio.wait_for(script.flush(timeout=3600), WAIT_S)
