"""Outages, elections, and the way from a mesh to a broker. See also `test_matrix.py`."""

import asyncio
import signal
import socket
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import replace
from itertools import count

import pytest

from crdtpubsub import BrokerChanged, Config, Node
from crdtpubsub._protocol.engine.membership.handshake import Handshake
from crdtpubsub._runtime.io import isolation
from crdtpubsub._transport.broker.roster import address_of
from crdtpubsub.coordination import Election
from tests.chaos.brokered import Brokered
from tests.support.brokers import KINDS, Broker, brokered, linked
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, message, until
from tests.support.ports import free_port
from tests.support.processes.cluster import until_down

pytestmark = pytest.mark.net

LOOPBACK = "tcp://127.0.0.1:*"


def connects(node):
    return node.stats().counters["transport_broker_connects"]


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
            assert (nodes[0].healthy, nodes[0].connected, nodes[0].count("feed")) == (
                True,
                False,
                2,
            )
            broker.start()
            assert (await anext(changes)).connected
            assert nodes[0].connected
        await changes.aclose()


@async_test
async def test_burst_waits_at_a_full_buffer_through_an_outage(broker):
    config = replace(PATIENT, outbox_bytes_max=2**20, publish_stall_s=0.02)
    async with brokered(broker.url, broker.url, config=config) as (reader, writer):
        client = reader.client()
        await client.join("room", wait="all", timeout=WAIT_S)
        await writer.wait_for("room", timeout=WAIT_S)
        broker.kill()

        async def burst():
            for number in range(30):
                await writer.publish("room", [number, bytes(100_000)])

        publishing = asyncio.create_task(burst())
        await until(lambda: writer.stats().counters["waited_in_line"])
        broker.start()
        await publishing
        assert [(await client.get(timeout=WAIT_S)).data[0] for _ in range(30)] == [*range(30)]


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
            subject = core_of(reader).transport._prefix + address_of(reader.endpoint)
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
            await until(lambda: connects(reader) > 1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stalled"])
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
                await until(lambda: connects(nodes[0]) > 1, timeout=3 * WAIT_S)
    assert "miscounts" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_killed_processes_need_no_other_node_to_confirm_it(kind):
    async with Brokered(["a", "b", "c"], kind=kind, flags=()) as arena:
        # An unconfirmed suspicion would outlast the test.
        config = {"suspicion_max_mult": 100, "forget_after_s": 100_000.0}
        survivor, *victims = await arena.start_all("a", "b", "c", config=config)
        for victim in victims:
            victim.signal(signal.SIGKILL)
        for victim in victims:
            await until_down(survivor, victim.id)
            await victim.stop()


@pytest.mark.slow
@async_test
async def test_node_without_its_broker_does_not_lead(broker):
    """Beyond `resume_s` it has hidden the other candidate, and sees only itself."""
    async with Line(broker.port) as line, AsyncExitStack() as stack:
        urls = f"{broker.kind}://127.0.0.1:{line.port}", broker.url
        cut, other = await stack.enter_async_context(brokered(*urls, config=Config(resume_s=0.1)))
        first = await stack.enter_async_context(Election(cut, "cron"))
        await until(lambda: first.is_leader, timeout=3 * WAIT_S)
        second = await stack.enter_async_context(Election(other, "cron"))
        await line.close()
        await until(lambda: second.is_leader and cut.peers()[0].state == "down", timeout=3 * WAIT_S)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.won(), 2.5)
        await line.listen()
        await linked(cut, other)
        await other.close()
        await until(lambda: first.is_leader, timeout=3 * WAIT_S)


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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listener", "advice"), [("a busy node", "Check the CPU load"), ("a wildcard", "same secret")]
)
@async_test
async def test_node_without_a_roll_names_the_likely_cause(listener, advice, caplog, monkeypatch):
    monkeypatch.setattr(isolation, "PATIENCE_S", 2.5)
    async with AsyncExitStack() as stack:
        broker = stack.enter_context(Broker("redis"))
        observer = stack.enter_context(socket.create_connection((broker.host, broker.port)))
        observer.sendall(b"PSUBSCRIBE *\r\n")
        observer.recv(100)
        await stack.enter_async_context(Node(broker=broker.url, name="first", wait_for_peers=False))
        if listener == "a busy node":  # it calls, but answers no call and no greeting
            monkeypatch.setattr(Handshake, "hello", lambda *_: None)
            await stack.enter_async_context(Node(broker=broker.url))
        await until(lambda: advice in caplog.text, timeout=30)
    assert ("same secret" in caplog.text) == (listener == "a wildcard")
