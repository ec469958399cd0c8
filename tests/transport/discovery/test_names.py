"""Seeds given as host names, including names that resolve late or change their address."""

import asyncio
import contextlib
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import pytest

from crdtpubsub import Config, ConfigError, DrainError, Node
from crdtpubsub._protocol.engine.membership import redialer
from crdtpubsub._runtime.io import addresses as place
from crdtpubsub._transport.discovery import names
from crdtpubsub._transport.discovery.names import Names
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.internals import runtime_of
from tests.support.lines import Line
from tests.support.nodes import nodes, serving, until
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT

pytestmark = [pytest.mark.net, pytest.mark.timeout(60), pytest.mark.usefixtures("private_network")]

QUICK: Final = Config(discovery_interval_s=0.1)
LOOPBACK: Final = "tcp://127.0.0.1:*"

Table = dict[str, tuple[str, ...]]


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> Table:
    """A name service: names that are not in it do not resolve."""
    known: Table = {}

    def resolve(host: str) -> tuple[str, ...]:
        if host not in known:
            raise OSError(f"{host} is not known")
        return known[host]

    monkeypatch.setattr(names, "resolve", resolve)
    return known


def linked(node: Node) -> set[str]:
    return {peer.name for peer in node.peers() if peer.linked}


@pytest.mark.parametrize("scheme", ["dns", "tcp"])
def test_node_is_found_at_the_new_address_of_its_name(scheme: str, table: Table) -> None:
    @async_test
    async def found() -> None:
        port = free_port()
        async with Node(
            LOOPBACK, seeds=[f"{scheme}://pods:{port}"], config=QUICK, wait_for_peers=False
        ) as node:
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

    found()


@pytest.mark.slow
@async_test
async def test_late_seed_is_discovered() -> None:
    seed = f"tcp://127.0.0.1:{free_port()}"
    began_s = time.monotonic()
    async with Node(LOOPBACK, seeds=[seed], wait_for_peers=False) as early:
        assert early.peers() == ()  # it started without its seed
        await until(lambda: time.monotonic() - began_s > 3.0)
        async with Node(seed, name="late"):
            await until(lambda: linked(early) == {"late"}, timeout=15)


@pytest.mark.slow
def test_a_resolver_that_hangs_stalls_no_link(monkeypatch: pytest.MonkeyPatch) -> None:
    hangs = threading.Event()
    asked = threading.Event()

    def resolve(_host: str) -> tuple[str, ...]:
        asked.set()
        hangs.wait(30)
        raise OSError("nobody answers")

    monkeypatch.setattr(names, "resolve", resolve)

    @async_test
    async def works() -> None:
        async with (
            nodes(2) as (a, b),
            Node(LOOPBACK, seeds=[a.endpoint, "dns://x:1"], wait_for_peers=False) as c,
        ):
            await until(lambda: linked(c) == {"n0", "n1"})
            assert asked.is_set()
            async with a.subscribe("room") as messages:
                await c.wait_for("room", 1, timeout=10)
                await c.publish("room", "hello")
                assert (await messages.get(timeout=10)).data == "hello"
            assert all(peer.state == "alive" for peer in (*a.peers(), *b.peers()))

    try:
        works()
    finally:
        hangs.set()


def test_hanging_name_delays_no_other_and_is_resolved_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hangs, woken = threading.Event(), threading.Event()
    asked: list[str] = []

    def resolve(host: str) -> tuple[str, ...]:
        asked.append(host)
        if host == "slow":
            hangs.wait(30)
        return ("10.0.0.1",)

    monkeypatch.setattr(names, "resolve", resolve)
    known = Names(["quick", "slow"], 5.0, woken.set)
    known.poll(0.0)
    assert woken.wait(10)
    known.poll(1.0)
    assert known.addresses == {"quick": ("10.0.0.1",)}
    woken.clear()
    known.poll(100.0)
    assert woken.wait(10)
    assert sorted(asked) == ["quick", "quick", "slow"]
    woken.clear()
    hangs.set()
    assert woken.wait(10)


@pytest.mark.parametrize(
    ("on_demand", "later_s"),
    [(False, [12.75, 17.75, 22.75, 27.75, 32.75]), (True, [15.75, 31.75])],
    ids=["a seed", "the name of a peer"],
)
def test_failing_name_is_retried_soon_and_then_less_often(
    on_demand: bool, later_s: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[float] = []
    woken = threading.Event()
    now_s = 0.0

    def resolve(_host: str) -> tuple[str, ...]:
        asked.append(now_s)
        raise OSError("no")

    monkeypatch.setattr(names, "resolve", resolve)
    known = Names(["nowhere"], 5.0, woken.set, on_demand=on_demand)
    while now_s < 35:
        before = len(known._running)
        known.poll(now_s)
        if len(known._running) > before:
            assert woken.wait(10)
            woken.clear()
            known.poll(now_s)
        now_s += 0.25
    assert asked == [0.0, 0.25, 0.75, 1.75, 3.75, 7.75, *later_s]


@async_test
async def test_replicas_meet_soon_after_their_name_appears(table: Table) -> None:
    """The interval is longer than the test, so only the early retries can find the name."""
    port, config = free_port(), Config(discovery_interval_s=600)
    hosts = "127.0.0.2", "127.0.0.3", "127.0.0.4"
    async with contextlib.AsyncExitStack() as stack:
        replicas = [
            Node(
                f"tcp://{host}:{port}",
                seeds=[f"dns://fleet:{port}"],
                config=config,
                wait_for_peers=False,
            )
            for host in hosts
        ]
        for replica in replicas:
            await stack.enter_async_context(replica)
        await until(lambda: all(x.stats().counters.get("noted_unresolved") for x in replicas))
        table["fleet"] = hosts
        await until(lambda: all(len(linked(replica)) == 2 for replica in replicas))


@pytest.mark.parametrize("bind", [LOOPBACK, "tcp://*:*"])  # the second resolves before it starts
@pytest.mark.parametrize("call", ["flush", "drain", "confirm", "request", "key"])
@async_test
async def test_call_of_a_script_waits_for_a_lookup_that_failed(
    call: str, bind: str, table: Table
) -> None:
    async with Node(LOOPBACK, insecure=True) as seed, seed.subscribe("news") as news:
        seeds = [f"dns://fleet:{seed.endpoint.rpartition(':')[2]}"]
        async with Node(bind, seeds=seeds, insecure=True, wait_for_peers=False) as script:
            await until(lambda: script.stats().counters.get("noted_unresolved"))

            async def send() -> None:
                if call == "request":
                    assert (await script.request("news", "prices", timeout=30)).data == "read"
                elif call == "confirm":
                    assert (await script.publish("news", "prices", confirm=30)).members == 1
                else:
                    await script.publish("news", "prices", key="a" if call == "key" else None)
                    await (script.drain if call == "drain" else script.flush)(timeout=30)

            async def serve() -> None:
                table["fleet"] = ("127.0.0.1",)
                message = await news.get(timeout=30)
                assert message.data == "prices"
                if message.wants_reply:
                    await message.reply("read")

            await asyncio.gather(send(), serve())


@pytest.mark.parametrize("call", ["flush", "drain"])
@async_test
async def test_flush_names_a_seed_that_never_resolves(call: str, table: Table) -> None:
    async with Node(LOOPBACK, seeds=["dns://fleet:7400"], wait_for_peers=False) as script:
        await until(lambda: script.stats().counters.get("noted_unresolved"))
        await script.publish("news", "prices")
        with pytest.raises(DrainError, match="dns://fleet:7400"):
            await getattr(script, call)(timeout=0.2)


@async_test
async def test_unresolved_seed_is_not_awaited_once_another_has_answered(table: Table) -> None:
    """With Docker Compose, the name of a service that is not running does not resolve."""
    async with (
        Node(LOOPBACK) as seed,
        Node(LOOPBACK, seeds=[seed.endpoint, "dns://off:1"], wait_for_peers=False) as node,
    ):
        await until(lambda: node.stats().counters.get("noted_unresolved"))
        await until(lambda: not runtime_of(node).core.engine.cluster.doubts.keeps_log)
        await node.publish("news", "prices")
        await node.flush(timeout=10)


def test_hanging_names_do_not_delay_others_and_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hangs, answered = threading.Event(), threading.Event()

    def resolve(host: str) -> tuple[str, ...]:
        if host.startswith("slow"):
            hangs.wait(60)
        return ("10.0.0.1",)

    monkeypatch.setattr(names, "resolve", resolve)
    slow = [f"slow{n:03}" for n in range(200)]
    known = Names([*slow[:20], "zebra", *slow[20:]], 5.0, answered.set)
    try:
        known.poll(0.0)
        assert len(known._running) == names.LOOKUPS_MAX
        assert not answered.is_set()  # all resolver threads are blocked
        known.poll(names.HUNG_AFTER_S)
        assert known.hung == names.LOOKUPS_MAX
        assert known.failed["slow000"] == "no answer within 5 s"
        assert answered.wait(20)
        known.poll(names.HUNG_AFTER_S)
        assert known.addresses == {"zebra": ("10.0.0.1",)}
        for n in range(2, 20):
            known.poll(n * names.HUNG_AFTER_S)
        assert len(known._running) == names.THREADS_MAX  # never more, whatever is asked
    finally:
        hangs.set()


@async_test
async def test_peer_that_advertises_a_name_is_found_at_its_new_address(
    table: Table,
) -> None:
    """No seed leads to the new address."""
    port = free_port()
    place = f"tcp://pod.example:{port}"
    async with Node(LOOPBACK, name="here", config=QUICK) as here:

        def known() -> set[str]:
            return {peer.endpoint for peer in here.peers() if peer.linked}

        first = Node(
            f"tcp://127.0.0.1:{port}",
            advertise=place,
            seeds=[here.endpoint],
            name="first",
            wait_for_peers=False,
        )
        async with first:
            await until(lambda: here.stats().counters.get("noted_unresolved") == 1)
            table["pod.example"] = ("127.0.0.1",)
            await until(lambda: known() == {place})
        table["pod.example"] = ("127.0.0.2",)
        second = Node(
            f"tcp://127.0.0.2:{port}",
            advertise=place,
            seeds=[here.endpoint],
            name="second",
            wait_for_peers=False,
        )
        async with second:
            await until(lambda: linked(here) == {"second"})
            assert known() == {place}
            async with second.subscribe("room") as messages:
                await here.wait_for("room", 1, timeout=20)
                await here.publish("room", "hello")
                assert (await messages.get(timeout=20)).data == "hello"


@pytest.mark.parametrize("silent", [False, True])
def test_peer_at_the_last_address_of_its_name_is_found_at_once(silent: bool, table: Table) -> None:
    """Hosts with IPv4 and IPv6 have several addresses; each must not cost a redial interval."""

    @async_test
    async def found() -> None:
        port = free_port()
        table["pod.example"] = ("127.0.0.3", "127.0.0.2", "127.0.0.1")
        place = f"tcp://pod.example:{port}"
        with contextlib.ExitStack() as strangers:
            for host in ("127.0.0.2", "127.0.0.3") if silent else ():
                strangers.enter_context(socket.create_server((host, port)))
            async with (
                Node(LOOPBACK, name="here") as here,
                Node(
                    f"tcp://127.0.0.1:{port}",
                    advertise=place,
                    seeds=[here.endpoint],
                    name="pod",
                    wait_for_peers=False,
                ),
            ):
                await until(lambda: linked(here) == {"pod"})
                assert not here.stats().counters.get("redialled")

    found()


@pytest.mark.slow
@async_test
async def test_distant_address_of_a_name_gets_time_for_its_handshake(table: Table) -> None:
    table["pod.example"] = ("127.0.0.1", "127.0.0.2")
    async with Node(LOOPBACK, name="here") as here, Line(free_port(), round_trip_s=0.2) as line:
        port = int(line.endpoint.rpartition(":")[2])
        bind, place = f"tcp://127.0.0.1:{line.target_port}", f"tcp://pod.example:{port}"
        with socket.create_server(("127.0.0.2", port)) as second_address:
            async with Node(
                bind, advertise=place, seeds=[here.endpoint], name="pod", wait_for_peers=False
            ):
                await until(lambda: linked(here) == {"pod"})
            second_address.setblocking(False)
            with pytest.raises(BlockingIOError):
                second_address.accept()


@async_test
async def test_name_with_a_wrong_address_is_resolved_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without an answer resolves the name again before it redials."""
    port = free_port()
    asked: list[str] = []

    def resolve(host: str) -> tuple[str, ...]:
        asked.append(host)  # at first nobody listens there
        return ("127.0.0.9",) if len(asked) == 1 else ("127.0.0.1",)

    monkeypatch.setattr(names, "resolve", resolve)
    place = f"tcp://pod.example:{port}"
    async with (
        Node(LOOPBACK, name="here", config=QUICK) as here,
        Node(
            f"tcp://127.0.0.1:{port}", advertise=place, seeds=[here.endpoint], wait_for_peers=False
        ),
    ):
        await until(lambda: asked)
        await until(lambda: any(peer.linked for peer in here.peers()), timeout=40)


HANGS: Final = """
import asyncio, socket, threading
from crdtpubsub import Config, ConfigError, Node
from crdtpubsub._transport.discovery import names

asked, over = threading.Event(), threading.Event()
real = socket.getaddrinfo

def getaddrinfo(host, *args, **more):
    if host == b"hangs.example" and not more.get("flags"):
        asked.set()
        over.wait(60)
    return real(host, *args, **more)

socket.getaddrinfo = getaddrinfo
names.HUNG_AFTER_S = 0.2

async def main():
    bind = "tcp://127.0.0.1:*"
    async with Node(bind, name="a") as a, Node(bind, seeds=[a.endpoint], wait_for_peers=False) as b:
        strange = Node(
            bind, advertise="tcp://hangs.example:7001", seeds=[a.endpoint], wait_for_peers=False
        )
        async with strange, a.subscribe("room") as messages, asyncio.timeout(30):
            await asyncio.to_thread(asked.wait)
            await b.wait_for("room")
            while not a.stats().counters.get("lookups_hung"):
                await b.publish("room", 1)
                await messages.get()
            assert [p.state for p in b.peers() if p.node == a.id] == ["alive"]
            while not a.stats().counters.get("noted_unresolved"):
                await asyncio.sleep(0.01)
            over.set()
    print("went on")

asyncio.run(main())
"""


@pytest.mark.parametrize("host", ["web-0..svc", ".svc", "x" * 64 + ".svc"])
def test_seed_with_an_invalid_host_name_is_refused(host: str) -> None:
    for scheme in ("dns", "tcp"):
        with pytest.raises(ConfigError, match="not a valid host name"):
            Node(LOOPBACK, seeds=[f"{scheme}://{host}:7400"], wait_for_peers=False)


@pytest.mark.parametrize("host", ["web-0..svc", "x" * 64 + ".svc"])
@async_test
async def test_invalid_advertised_host_name_does_not_affect_peers(host: str) -> None:
    """A peer may send any name. `getaddrinfo` raises UnicodeError for these, not OSError."""
    async with nodes(2) as (a, b):
        newcomer = Node(LOOPBACK, seeds=[a.endpoint, b.endpoint], wait_for_peers=False)
        runtime_of(newcomer).addresses._advertise = f"tcp://{host}:7400"
        async with newcomer:
            for node in (a, b):
                await until(lambda node=node: node.stats().counters.get("endpoints_refused"))
        assert linked(a) == {"n1"}
        assert linked(b) == {"n0"}


@pytest.mark.slow
def test_hanging_resolver_of_an_advertised_name_stalls_no_link() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", HANGS],
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=55,
    )
    assert (ran.returncode, ran.stdout) == (0, "went on\n"), ran.stderr


@pytest.mark.timeout(10)
def test_close_does_not_wait_for_the_name_to_bind_to(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The resolver may answer late or never."""
    asked, over = threading.Event(), threading.Event()

    def hang(_host: str) -> tuple[str, ...]:
        asked.set()
        over.wait(30)
        return ()

    monkeypatch.setattr(place, "resolve", hang)

    async def main() -> None:
        start = asyncio.create_task(Node("tcp://hangs.example:7001", insecure=True).start())
        await asyncio.to_thread(asked.wait)
        start.cancel()
        with pytest.raises(asyncio.CancelledError):
            await start

    try:
        asyncio.run(main())
    finally:
        over.set()


@asynccontextmanager
async def balancer(*nodes: Node) -> AsyncIterator[str]:
    """An endpoint that leads to each of `nodes` in turn."""
    turns = itertools.cycle(int(node.endpoint.rpartition(":")[2]) for node in nodes)

    async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65536):
                sink.write(data)
        sink.close()

    async def carry(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection("127.0.0.1", next(turns))
        try:
            await asyncio.gather(pump(from_client, to_node), pump(from_node, to_client))
        finally:
            to_node.transport.abort()

    async with serving(carry) as port:
        yield f"tcp://127.0.0.1:{port}"


@async_test
async def test_nodes_behind_a_load_balancer_discover_each_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A seed that has led to one node is dialled again, since it may lead to another."""
    monkeypatch.setattr(redialer, "SELF_DIAL_INTERVAL_S", 0.5)
    config = Config(redial_interval_s=0.2)
    async with (
        Node(LOOPBACK, name="a") as a,
        Node(LOOPBACK, name="b") as b,
        balancer(a, b) as seed,
        Node(seeds=[seed], name="c", config=config, wait_for_peers=False) as c,
        Node(seeds=[seed], name="d", config=config, wait_for_peers=False) as d,
    ):
        await until(lambda: all(len(linked(node)) == 3 for node in (a, b, c, d)))


REAL: Final = """
import asyncio, sys
from pathlib import Path
from crdtpubsub import Config, ConfigError, Node

async def main():
    config = Config(discovery_interval_s=0.1)
    async with Node("tcp://127.0.0.3:*", name="pod") as pod:
        port = pod.endpoint.rpartition(":")[2]
        seeds = [f"dns://pods.example:{port}"]
        async with Node(seeds=seeds, config=config, wait_for_peers=False) as node:
            Path("/etc/hosts").write_text("127.0.0.3 pods.example\\n")
            async with asyncio.timeout(20):
                while [p.name for p in node.peers() if p.linked] != ["pod"]:
                    await asyncio.sleep(0.01)
    print("found")

asyncio.run(main())
"""


def test_resolve_uses_the_system_resolver(tmp_path_factory: pytest.TempPathFactory) -> None:
    if os.geteuid() != 0:
        pytest.skip("an /etc/hosts of one's own needs root")
    if why_not := tools.missing("unshare"):
        pytest.skip(why_not)
    hosts = tmp_path_factory.mktemp("etc") / "hosts"
    hosts.write_text("127.0.0.1 localhost\n")
    mounted = 'mount --bind "$1" /etc/hosts && shift && exec "$@"'
    ran = subprocess.run(
        ["unshare", "-m", "sh", "-c", mounted, "sh", str(hosts), sys.executable, "-c", REAL],
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    if "mount:" in ran.stderr or "unshare:" in ran.stderr:
        pytest.skip(f"no mount of one's own here: {ran.stderr}")
    assert (ran.returncode, ran.stdout) == (0, "found\n"), ran.stderr
