"""Seeds given as host names, including names that resolve late or change their address."""

import asyncio
import contextlib
import itertools
import socket
import threading

import pytest

from crdtpubsub import Config, DrainError, Node
from crdtpubsub._protocol.engine.membership import redialer
from crdtpubsub._runtime.io import addresses as place
from crdtpubsub._transport.discovery import names
from tests.support.coroutines import async_test
from tests.support.internals import is_learning
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.ports import free_port
from tests.transport.helpers import port_of

pytestmark = [pytest.mark.net, pytest.mark.timeout(60), pytest.mark.usefixtures("private_network")]

QUICK = Config(discovery_interval_s=0.1)
LOOPBACK = "tcp://127.0.0.1:*"


@pytest.fixture
def table(monkeypatch):
    """A name service: names that are not in it do not resolve."""
    known = {}

    def resolve(host):
        if host not in known:
            raise OSError(f"{host} is not known")
        return known[host]

    monkeypatch.setattr(names, "resolve", resolve)
    return known


def linked(node):
    return {peer.name for peer in node.peers() if peer.linked}


def starting(bind=LOOPBACK, **options):
    """Return a node whose start does not wait for seeds that may never answer."""
    return Node(bind, wait_for_peers=False, **options)


def pod(host, port, seed, **options):
    return starting(
        f"tcp://{host}:{port}",
        advertise=f"tcp://pod.example:{port}",
        seeds=[seed.endpoint],
        **options,
    )


@pytest.mark.parametrize("scheme", ["dns", "tcp"])
@async_test
async def test_node_is_found_at_the_new_address_of_its_name(scheme, table):
    port = free_port()
    async with starting(seeds=[f"{scheme}://pods:{port}"], config=QUICK) as node:
        await until(lambda: node.stats().counters.get("noted_unresolved") == 1)
        async with Node(f"tcp://127.0.0.1:{port}", name="first"):
            table["pods"] = ("127.0.0.1", "127.0.0.77")
            await until(lambda: linked(node) == {"first"})
        async with Node(f"tcp://127.0.0.2:{port}", name="second"):
            table["pods"] = ("127.0.0.2",)
            await until(lambda: linked(node) == {"second"})
            # Nobody is reached by the other two: they are not dialled any more.
            await until(lambda: node.stats().counters["seeds_gone"] == 2)
            del table["pods"]  # an outage of the name service takes nothing away
            await until(lambda: node.stats().counters["noted_unresolved"] == 2)
            assert node.stats().counters["seeds_gone"] == 2
            assert linked(node) == {"second"}


@pytest.mark.parametrize("name_of", ["seed", "peer"])
@async_test
async def test_resolver_that_hangs_stalls_no_link(name_of, monkeypatch):
    asked, is_over, getaddrinfo = threading.Event(), threading.Event(), socket.getaddrinfo

    def hang(host, *arguments, **options):
        if host == b"pod.example" and not options.get("flags"):
            asked.set()
            is_over.wait(60)
            raise OSError("nobody answers")
        return getaddrinfo(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    monkeypatch.setattr(names, "HUNG_AFTER_S", 0.2)
    async with contextlib.AsyncExitStack() as stack:
        other = await stack.enter_async_context(Node(LOOPBACK))
        seeds = [other.endpoint] + ["dns://pod.example:1"] * (name_of == "seed")
        node = await stack.enter_async_context(starting(seeds=seeds))
        if name_of == "peer":
            await stack.enter_async_context(pod("127.0.0.1", free_port(), node))
        stack.callback(is_over.set)
        await until(asked.is_set)
        async with node.subscribe("room") as messages:
            await until(lambda: node.stats().counters.get("noted_unresolved"))
            await other.wait_for("room", timeout=WAIT_S)
            await other.publish("room", "hello")
            assert (await messages.get(timeout=WAIT_S)).data == "hello"
        assert [peer.state for peer in other.peers() if peer.node == node.id] == ["alive"]
        assert name_of == "seed" or node.stats().counters["lookups_hung"]


@async_test
async def test_replicas_meet_soon_after_their_name_appears(table):
    """The interval is longer than the test, so only the early retries can find the name."""
    port, config = free_port(), Config(discovery_interval_s=600)
    hosts = "127.0.0.2", "127.0.0.3", "127.0.0.4"
    async with contextlib.AsyncExitStack() as stack:
        seeds = [f"dns://fleet:{port}"]
        replicas = [starting(f"tcp://{host}:{port}", seeds=seeds, config=config) for host in hosts]
        for replica in replicas:
            await stack.enter_async_context(replica)
        await until(lambda: all(x.stats().counters.get("noted_unresolved") for x in replicas))
        table["fleet"] = hosts
        await until(lambda: all(len(linked(replica)) == 2 for replica in replicas))


@pytest.mark.parametrize(
    ("call", "bind"),
    [
        *[(call, LOOPBACK) for call in ("drain", "confirm", "request", "key")],
        ("flush", "tcp://*:*"),  # this node resolves the name before it starts
    ],
)
@async_test
async def test_call_of_a_script_waits_for_a_lookup_that_failed(call, bind, table):
    async with Node(LOOPBACK, insecure=True) as seed, seed.subscribe("news") as news:
        seeds = [f"dns://fleet:{seed.endpoint.rpartition(':')[2]}"]
        async with Node(bind, seeds=seeds, insecure=True, wait_for_peers=False) as script:
            await until(lambda: script.stats().counters.get("noted_unresolved"))

            async def send():
                if call == "request":
                    assert (await script.request("news", "prices", timeout=30)).data == "read"
                elif call == "confirm":
                    assert (await script.publish("news", "prices", confirm=30)).members == 1
                else:
                    await script.publish("news", "prices", key="a" if call == "key" else None)
                    await (script.drain if call == "drain" else script.flush)(timeout=30)

            async def serve():
                table["fleet"] = ("127.0.0.1",)
                message = await news.get(timeout=30)
                assert message.data == "prices"
                if message.wants_reply:
                    await message.reply("read")

            await asyncio.gather(send(), serve())


@pytest.mark.parametrize("call", ["flush", "drain"])
@async_test
async def test_flush_names_a_seed_that_never_resolves(call, table):
    async with starting(seeds=["dns://fleet:7400"]) as script:
        await until(lambda: script.stats().counters.get("noted_unresolved"))
        await script.publish("news", "prices")
        with pytest.raises(DrainError, match="dns://fleet:7400"):
            await getattr(script, call)(timeout=0.2)


@async_test
async def test_unresolved_seed_is_not_awaited_once_another_has_answered(table):
    """With Docker Compose, the name of a service that is not running does not resolve."""
    async with (
        Node(LOOPBACK) as seed,
        starting(seeds=[seed.endpoint, "dns://off:1"]) as node,
    ):
        await until(lambda: node.stats().counters.get("noted_unresolved"))
        await until(lambda: not is_learning(node))
        await node.publish("news", "prices")
        await node.flush(timeout=10)


@pytest.mark.parametrize("silent", [False, True])
@async_test
async def test_peer_at_the_last_address_of_its_name_is_found_at_once(silent, table):
    """Hosts with IPv4 and IPv6 have several addresses; each must not cost a redial interval."""
    port = free_port()
    table["pod.example"] = ("127.0.0.3", "127.0.0.2", "127.0.0.1")
    with contextlib.ExitStack() as strangers:
        for host in ("127.0.0.2", "127.0.0.3") if silent else ():
            strangers.enter_context(socket.create_server((host, port)))
        async with Node(LOOPBACK) as here, pod("127.0.0.1", port, here, name="pod"):
            await until(lambda: linked(here) == {"pod"})
            assert not here.stats().counters.get("redialled")


@async_test
async def test_name_with_a_wrong_address_is_resolved_again(monkeypatch):
    """A node without an answer resolves the name again before it redials."""
    port = free_port()
    asked = []

    def resolve(host):
        asked.append(host)  # at first nobody listens there
        return ("127.0.0.9",) if len(asked) == 1 else ("127.0.0.1",)

    monkeypatch.setattr(names, "resolve", resolve)
    async with Node(LOOPBACK, config=QUICK) as here, pod("127.0.0.1", port, here):
        await until(lambda: asked)
        await until(lambda: any(peer.linked for peer in here.peers()), timeout=40)


@pytest.mark.parametrize("host", ["web-0..svc", "x" * 64 + ".svc"])
@async_test
async def test_invalid_advertised_host_name_does_not_affect_peers(host, monkeypatch):
    """A peer may send any name. `getaddrinfo` raises UnicodeError for these, not OSError."""
    async with nodes(2) as (a, b):
        monkeypatch.setattr("crdtpubsub._api.node.read_advertise", str)  # as a hostile node
        async with starting(advertise=f"tcp://{host}:7400", seeds=[a.endpoint, b.endpoint]):
            for node in (a, b):
                await until(lambda node=node: node.stats().counters.get("endpoints_refused"))
        assert linked(a) == {"n1"}
        assert linked(b) == {"n0"}


@pytest.mark.timeout(10)
def test_close_does_not_wait_for_the_name_to_bind_to(monkeypatch):
    """The resolver may answer late or never."""
    asked, over = threading.Event(), threading.Event()

    def hang(_host):
        asked.set()
        over.wait(30)
        return ()

    monkeypatch.setattr(place, "resolve", hang)

    async def main():
        start = asyncio.create_task(Node("tcp://hangs.example:7001", insecure=True).start())
        await asyncio.to_thread(asked.wait)
        start.cancel()
        with pytest.raises(asyncio.CancelledError):
            await start

    try:
        asyncio.run(main())
    finally:
        over.set()


class Balancer(Line):
    """Leads to each of the nodes in turn."""

    def __init__(self, *nodes):
        super().__init__(0)
        self._ports = itertools.cycle([port_of(node.endpoint) for node in nodes])

    @property
    def target_port(self):
        return next(self._ports)

    @target_port.setter
    def target_port(self, _port):
        pass


@async_test
async def test_nodes_behind_a_load_balancer_discover_each_other(monkeypatch):
    """A seed that has led to one node is dialled again, since it may lead to another."""
    monkeypatch.setattr(redialer, "SELF_DIAL_INTERVAL_S", 0.5)
    config = Config(redial_interval_s=0.2)
    async with (
        Node(LOOPBACK, name="a") as a,
        Node(LOOPBACK, name="b") as b,
        Balancer(a, b) as seed,
        Node(seeds=[seed.endpoint], name="c", config=config, wait_for_peers=False) as c,
        Node(seeds=[seed.endpoint], name="d", config=config, wait_for_peers=False) as d,
    ):
        await until(lambda: all(len(linked(node)) == 3 for node in (a, b, c, d)))


def test_hanging_names_delay_no_other_are_asked_once_and_are_limited(monkeypatch):
    is_over, answered = threading.Event(), threading.Event()

    def resolve(host):
        if host.startswith("slow"):
            is_over.wait(60)
        return ("10.0.0.1",)

    def hanging():
        return [x.name for x in threading.enumerate() if x.name.startswith("lookup-slow")]

    monkeypatch.setattr(names, "resolve", resolve)
    slow = [f"slow{n:03}" for n in range(200)]
    known = names.Names([*slow[:20], "zebra", *slow[20:]], 5.0, answered.set)
    try:
        known.poll(0.0)
        assert (len(hanging()), answered.is_set()) == (names.LOOKUPS_MAX, False)
        known.poll(names.HUNG_AFTER_S)
        assert known.hung == names.LOOKUPS_MAX
        assert known.failed["slow000"] == "no answer within 5 s"
        assert answered.wait(20)
        known.poll(names.HUNG_AFTER_S)
        assert known.addresses == {"zebra": ("10.0.0.1",)}
        for n in range(2, 20):
            known.poll(n * names.HUNG_AFTER_S)
        assert len(set(hanging())) == len(hanging())
        assert names.THREADS_MAX - 1 <= len(hanging()) <= names.THREADS_MAX  # "zebra" may have one
    finally:
        is_over.set()


@async_test
async def test_peer_that_advertises_a_name_is_found_at_its_new_address(table):
    """No seed leads to the new address."""
    port = free_port()
    async with Node(LOOPBACK, config=QUICK) as here:
        async with pod("127.0.0.1", port, here, name="first"):
            await until(lambda: here.stats().counters.get("noted_unresolved") == 1)
            table["pod.example"] = ("127.0.0.1",)
            await until(lambda: linked(here) == {"first"})
        table["pod.example"] = ("127.0.0.2",)
        async with pod("127.0.0.2", port, here, name="second") as second:
            await until(lambda: linked(here) == {"second"})
            assert {x.endpoint for x in here.peers() if x.linked} == {f"tcp://pod.example:{port}"}
            async with second.subscribe("room") as messages:
                await here.wait_for("room", 1, timeout=20)
                await here.publish("room", "hello")
                assert (await messages.get(timeout=20)).data == "hello"
