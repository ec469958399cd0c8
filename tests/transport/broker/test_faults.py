"""Restarts and evictions by real servers, and the way from a mesh to a broker."""

import asyncio
import signal
import socket
import threading
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from importlib import import_module
from itertools import count

import pytest

from crdtpubsub import BrokerChanged, Node
from crdtpubsub._protocol.wire.header import cluster_tag
from crdtpubsub._runtime.io import isolation
from crdtpubsub._transport.broker.roster import Roster, address_of
from tests.support.brokers import Broker, brokered
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.gaps import GAP, Log
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, message, until
from tests.support.ports import free_port
from tests.transport.broker.helpers import counted, only

pytestmark = pytest.mark.net

LOOPBACK = "tcp://127.0.0.1:*"


@asynccontextmanager
async def traffic(*nodes):
    """Let all publish to all; at the end, check that everything arrived once and in order."""
    clients = [await joined(node, "reader", "feed") for node in nodes]
    numbers, ended = count(), asyncio.Event()

    async def publish():
        while not ended.is_set():
            number = next(numbers)
            for node in nodes:
                await node.publish("feed", number)
            await asyncio.sleep(0.005)

    publishing = asyncio.create_task(publish())
    try:
        await until(lambda: all(client.pending > 3 * len(nodes) for client in clients))
        yield
    finally:
        ended.set()
        await publishing
    sent = [*range(next(numbers))]
    for client in clients:
        got = [await client.get(timeout=3 * WAIT_S) for _ in range(len(sent) * len(nodes))]
        assert all([x.data for x in got if x.sender == node.id] == sent for node in nodes)
        await client.close()


@async_test
async def test_outage_shows_in_events_and_readiness_but_not_in_health(broker):
    async with brokered(broker.url, broker.url) as nodes, nodes[0].events() as events:
        changes = (x async for x in events if isinstance(x, BrokerChanged))
        async with traffic(*nodes):
            broker.kill()
            lost = await anext(changes)
            assert not lost.connected
            assert lost.reason.startswith(f"lost {broker.url}: ")
            assert (nodes[0].healthy, nodes[0].connected) == (True, False)
            assert nodes[0].count("feed") == 2
            broker.start()
            assert (await anext(changes)).connected
            assert nodes[0].connected
        await changes.aclose()


@async_test
async def test_message_that_arrives_while_the_node_subscribes_follows_the_gap(broker, monkeypatch):
    """The server forwards messages before it has answered the checks that end the login."""
    module = import_module(f"crdtpubsub._transport.broker.{broker.kind}")
    adapter = module.RedisAdapter if broker.kind == "redis" else module.NatsAdapter
    subscribe, on_message = adapter.subscribe, Roster.on_message
    is_subscribed, has_arrived = threading.Event(), threading.Event()

    def note_arrival(roster, message, now):
        if b"held message" in message:
            has_arrived.set()
        return on_message(roster, message, now)

    async def subscribe_slowly(client, subjects):
        counts_right = await subscribe(client, subjects)
        if subjects[0].endswith(address_of(reader.endpoint)):
            is_subscribed.set()
            await until(has_arrived.is_set, timeout=3 * WAIT_S)
        else:  # the publisher sends as soon as this returns
            await until(is_subscribed.is_set, timeout=3 * WAIT_S)
        return counts_right

    seen = Log()
    async with (
        brokered(broker.url, broker.url) as (publisher, reader),
        reader.subscribe("room", on_gap=seen.gap) as room,
    ):
        monkeypatch.setattr(Roster, "on_message", note_arrival)
        monkeypatch.setattr(adapter, "subscribe", subscribe_slowly)
        broker.kill()
        await until(lambda: not (publisher.connected or reader.connected))
        await publisher.publish("room", "held message")
        await asyncio.to_thread(broker.start)
        seen.add([await room.get(timeout=3 * WAIT_S)])
    assert seen == [GAP, "held message"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "limit", "logged"),
    [
        ("redis", "client-output-buffer-limit pubsub 300kb 0 0", "output buffer limits"),
        ("nats", 'max_pending: 1100KB, write_deadline: "1s"', "Slow Consumer"),
    ],
)
@async_test
async def test_eviction_of_a_slow_consumer_loses_nothing(kind, limit, logged):
    with Broker(kind, limit) as broker:
        async with brokered(*[broker.url] * 3, config=PATIENT) as (reader, *writers):
            client = reader.client()
            await client.join("room", wait="all", timeout=WAIT_S)
            subject = f"crdtpubsub.{cluster_tag('default').hex()}.0.{address_of(reader.endpoint)}"
            command = f"PUBLISH {subject} " if kind == "redis" else f"PUB {subject} 50000\r\n"
            sent = 0
            async with stalled(reader):
                # Send windows keep two nodes from filling the kernel's buffers, so a flood helps.
                with socket.create_connection((broker.host, broker.port), WAIT_S) as flood:
                    while logged not in broker.log():
                        assert sent < 1000, "no eviction"
                        for writer in writers:
                            writer.publish_nowait("room", sent)
                        sent += 1
                        flood.sendall(f"{command}{'x' * 50_000}\r\n".encode() * 4)
                for writer in writers:  # the broker has no subscriber for these
                    writer.publish_nowait("room", sent)
                sent += 1
            got = [await client.get(timeout=3 * WAIT_S) for _ in range(sent * len(writers))]
            for writer in writers:
                assert [x.data for x in got if x.sender == writer.id] == [*range(sent)]
            await until(lambda: counted("connects", reader) > 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.nightly)],
    ids=["killed", "stalled"],
)
@async_test
async def test_failure_of_one_of_three_nats_servers_loses_nothing(fault, caplog):
    ports = [free_port() for _ in range(3)]
    routes = ", ".join([f"nats://127.0.0.1:{port}" for port in ports])
    cluster = "cluster {{name: c, listen: 127.0.0.1:{}, routes: [{}]}}".format
    with ExitStack() as stack:
        servers = [stack.enter_context(Broker("nats", cluster(x, routes))) for x in ports]
        async with AsyncExitStack() as started:
            # The mover must choose the first server, because its line to the second is closed.
            line = Line(servers[1].port)
            line.port = free_port()
            urls = f"{servers[0].url},nats://127.0.0.1:{line.port}", servers[1].url, servers[2].url
            started.push_async_callback(line.close)
            nodes = await started.enter_async_context(brokered(*urls))
            await line.listen()
            async with traffic(*nodes):
                servers[0].process.send_signal(fault)
                await until(lambda: counted("connects", nodes[0]) > 1, timeout=3 * WAIT_S)
    assert "miscounts" not in caplog.text


@only("nats")
@pytest.mark.slow
@async_test
async def test_mesh_moves_to_a_broker_and_back_by_rolling_restarts(broker):
    seeds = [f"tcp://127.0.0.1:{free_port()}" for _ in range(3)]
    async with AsyncExitStack() as stack:

        async def all_linked():
            await until(lambda: all(sum(x.linked for x in node.peers()) == 2 for node in nodes))

        async def start(n, ways):
            options = {"bind": seeds[n], "seeds": seeds} if "mesh" in ways else {}
            url = broker.url if "broker" in ways else None
            return await stack.enter_async_context(Node(broker=url, **options))

        nodes = [await start(n, "mesh") for n in range(3)]
        await all_linked()
        for ways in ("mesh and broker", "broker", "mesh and broker", "mesh"):
            for n in range(3):
                others = nodes[:n] + nodes[n + 1 :]
                clients = [await joined(node, "ann", "edges") for node in others]
                async with traffic(*others):
                    await nodes[n].publish("edges", "last")
                    await nodes[n].drain(timeout=3 * WAIT_S)
                    nodes[n] = await start(n, ways)
                    await nodes[n].publish("edges", "first")
                    await all_linked()
                for client in clients:
                    assert [(await message(client)).data for _ in "12"] == ["last", "first"]
                    await client.close()


@only("nats")
@pytest.mark.slow
@async_test
async def test_nodes_that_list_each_other_without_a_path_warn(broker, caplog, monkeypatch):
    monkeypatch.setattr(isolation, "PATIENCE_S", 0.0)
    async with (
        Node(LOOPBACK, broker=broker.url) as both,
        Node(seeds=[both.endpoint], name="mesh"),
        Node(broker=broker.url, name="laptop"),
    ):
        warning = "{}: a peer is running, but it shares no transport with this node".format
        await until(lambda: all(warning(x) in caplog.text for x in ("mesh", "laptop")), timeout=30)
