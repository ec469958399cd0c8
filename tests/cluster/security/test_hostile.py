"""A real node keeps serving honest peers while it receives malformed or forged input."""

import asyncio
import contextlib
import json
import random
import resource
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgpack
import pytest
import zmq

from crdtpubsub import Client, Config, Message, Node
from crdtpubsub._protocol.wire.header import HEADER_BYTES, cluster_tag
from crdtpubsub._protocol.wire.limits import FRAME_BYTES_MAX
from crdtpubsub._protocol.wire.messages import WIRE_VERSION, Header
from crdtpubsub.names import NodeId
from tests.support.coroutines import async_test
from tests.support.frames import header_bytes
from tests.support.nodes import message, nodes, serving, until
from tests.support.ports import free_port
from tests.transport.helpers import STRANGE

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("private_network")]

GOLDEN = Path(__file__).parents[2] / "protocol" / "wire" / "golden.json"
STRANGER = NodeId("5" * 32)
LATE_S = 5.0
"""An honest message takes a millisecond; on a machine as crowded as a CI runner, some more."""


def _rss_bytes() -> int:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


def _fds() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def _frames(node: Node) -> list[bytes]:
    """Build one frame of each kind, as a peer would send them to this node."""
    header = Header(cluster_tag("default"), STRANGER, node.id, 1, 0)
    bodies = [
        bytes.fromhex(data)[HEADER_BYTES:] for data in json.loads(GOLDEN.read_text()).values()
    ]
    return [header_bytes(header) + body for body in bodies]


def _flipped(node: Node) -> Iterator[bytes]:
    rng = random.Random(1)
    good = _frames(node)
    for _ in range(20_000):
        data = bytearray(rng.choice(good))
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        yield bytes(data)


def _deep(node: Node) -> Iterator[bytes]:
    head = _frames(node)[0][:HEADER_BYTES]
    for depth in (100, 1000, 5000, 100_000):
        yield head + b"\x91" * depth
        yield head + b"\x81\xa1a" * depth
        yield head + b"\x91" * 2 + b"\xdc\xff\xff" * depth
    yield head + b"\x91" + b"\x80" * 1_000_000
    yield head + msgpack.packb([[12, "default", float("nan"), None, False, 0]])


def _foreign(node: Node) -> Iterator[bytes]:
    good = _frames(node)[0]
    for _ in range(500):
        yield good[:2] + bytes([WIRE_VERSION + 1]) + good[3:]
        yield good[:4] + cluster_tag("another") + good[12:]


FLOODS: dict[str, Callable[[Node], Iterator[bytes]]] = {
    "bit flips": _flipped,
    "deep msgpack": _deep,
    "another cluster or version": _foreign,
}


class _Bystanders:
    """Two honest nodes that talk, and how long their messages take meanwhile."""

    def __init__(self, here: Node, there: Node, reader: Client) -> None:
        self.here, self.there, self.reader = here, there, reader
        self.worst_s = 0.0
        self.said = 0

    async def talk_while(self, attack: threading.Thread) -> None:
        attack.start()
        enough = self.said + 20
        after_s = time.monotonic() + 0.2  # and a moment longer: what was sent is still to be read
        while attack.is_alive() or time.monotonic() < after_s or self.said < enough:
            if attack.is_alive():
                after_s = time.monotonic() + 0.5
            started_s = time.monotonic()
            await self.there.publish("room", self.said)
            assert (await message(self.reader)).data == self.said
            self.worst_s = max(self.worst_s, time.monotonic() - started_s)
            self.said += 1
            await asyncio.sleep(0.002)
        attack.join()
        assert self.worst_s < LATE_S
        assert [p.state for p in self.there.peers()] == ["alive"]


async def _under(attack: Callable[[Node], None]) -> dict[str, int]:
    """Attack the first of two nodes; the counters of that node afterwards."""
    async with nodes(2, insecure=True) as (here, there):
        reader = here.client("reader")
        await here.join("room", reader)
        await there.wait_for("room", 1, timeout=10)
        honest = _Bystanders(here, there, reader)
        await honest.talk_while(threading.Thread(target=lambda: None))
        fds, rss = _fds(), _rss_bytes()
        await honest.talk_while(threading.Thread(target=attack, args=(here,)))
        await until(lambda: _fds() <= fds + 4, timeout=20)
        assert _rss_bytes() - rss < 96 * 2**20
        assert [p.node for p in here.peers()] == [there.id], "a stranger was admitted"
        assert {m.id for m in there.members("room")} == {"reader"}
        return dict(here.stats().counters)


def _address(node: Node) -> tuple[str, int]:
    return "127.0.0.1", int(node.endpoint.rpartition(":")[2])


@pytest.mark.slow
@pytest.mark.parametrize("name", STRANGE)
@async_test
async def test_other_protocols_do_not_disturb_peers(name: str) -> None:
    def attack(node: Node) -> None:
        for _ in range(100):
            with socket.create_connection(_address(node)) as stranger:
                stranger.settimeout(5.0)
                with contextlib.suppress(ConnectionError, TimeoutError):
                    stranger.sendall(STRANGE[name] * 3)
                    while stranger.recv(4096):
                        pass

    await _under(attack)


@pytest.mark.slow
@async_test
async def test_half_open_connections_do_not_disturb_peers() -> None:
    def attack(node: Node) -> None:
        idle = [socket.create_connection(_address(node)) for _ in range(1000)]
        time.sleep(1.0)  # the attack itself: to hold them open
        for stranger in idle:
            stranger.close()

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 4096:
        pytest.skip(f"only {hard} files may be open here")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    await _under(attack)


@contextlib.contextmanager
def _dealer(node: Node) -> Iterator[zmq.Socket[bytes]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 2000
        dealer.sndtimeo = 5000
        dealer.connect(node.endpoint)
        yield dealer


@pytest.mark.slow
@pytest.mark.parametrize("name", FLOODS)
@async_test
async def test_malformed_frames_are_counted_and_do_not_disturb_peers(name: str) -> None:
    def attack(node: Node) -> None:
        with _dealer(node) as dealer:
            for data in FLOODS[name](node):
                dealer.send(data)

    counters = await _under(attack)
    assert counters["frames_malformed"] > 0
    if name == "another cluster or version":
        assert counters["frames_malformed_version"] == 500
        assert counters["frames_malformed_cluster"] == 500


@async_test
async def test_frame_with_an_unknown_record_is_dropped_and_counted() -> None:
    async with nodes(1, insecure=True) as [node]:
        assert node.stats().counters["frames_malformed"] == 0
        header = Header(cluster_tag("default"), STRANGER, node.id, 1, 0)
        with _dealer(node) as dealer:
            dealer.send(header_bytes(header) + msgpack.packb([[99], [98, "new"]]))
            await until(lambda: node.stats().counters["frames_malformed"] == 1)


@pytest.mark.slow
@async_test
async def test_oversized_and_multipart_messages_do_not_disturb_peers() -> None:
    def attack(node: Node) -> None:
        for _ in range(3):
            with _dealer(node) as dealer:
                dealer.linger = 0
                dealer.send(bytes(FRAME_BYTES_MAX + 1))
        with _dealer(node) as dealer:
            for _ in range(200):
                dealer.send_multipart([b"part"] * 1000)

    await _under(attack)


def test_an_invented_address_leads_nowhere() -> None:
    """This holds for the processes that a test starts, too."""
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    routes = subprocess.run(["cat", "/proc/net/route"], capture_output=True, check=True).stdout
    assert len(routes.splitlines()) <= 1  # the heading


async def _corrupting(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    rng: random.Random,
    corrupt: list[bool],
) -> None:
    with contextlib.suppress(ConnectionError):
        while data := bytearray(await reader.read(65536)):
            if corrupt[0] and rng.random() < 0.3:
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            writer.write(data)
            await writer.drain()
    writer.close()


@pytest.mark.slow
@pytest.mark.timeout(240)
@async_test
async def test_nodes_recover_from_flipped_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    """TCP's checksum misses one corruption in some millions.

    Links break, frames are rejected and counters jump, but new traffic is correct once the line
    recovers. A corrupted name is undetectable without a secret, which authenticates every frame.
    """
    # Corrupted ranges can put a peer hundreds of `JUMP_MAX` ahead. By default the owner catches up
    # by one a second, and its new members are missing there meanwhile.
    monkeypatch.setattr("crdtpubsub._crdt.memberset.JUMP_MAX", 2**60)
    monkeypatch.setattr("crdtpubsub._protocol.engine.replication.scopes.SKIP_INTERVAL_S", 0.0)
    config = Config(gossip_interval_s=0.25)  # faster gossip builds up a backlog
    rng, corrupt, target = random.Random(3), [False], free_port()

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection("127.0.0.1", target)
        try:
            await asyncio.gather(
                _corrupting(reader, there[1], rng, corrupt),
                _corrupting(there[0], writer, rng, corrupt),
            )
        finally:
            there[1].transport.abort()

    async with (
        serving(carry) as port,
        Node(
            f"tcp://127.0.0.1:{target}",
            advertise=f"tcp://127.0.0.1:{port}",
            config=config,
            insecure=True,
        ) as here,
        Node(seeds=[f"tcp://127.0.0.1:{port}"], config=config, insecure=True) as there,
    ):

        def linked() -> bool:
            return all([p.linked for p in n.peers()] == [True] for n in (here, there))

        await until(linked)
        corrupt[0] = True
        for number in range(300):
            await there.join(f"room{number % 7}", there.client(f"c{number}"), wait=False)
            await asyncio.sleep(0.005)
        corrupt[0] = False
        await until(linked, timeout=60)
        late = there.client("late")
        deadline_s = time.monotonic() + 60
        while not late.pending_bytes:  # late corrupted frames may remove the member again
            assert time.monotonic() < deadline_s
            if not there.members("afterwards"):  # removed by corrupted ranges, and notified
                await there.join("afterwards", late)
            await here.publish("afterwards", "still here")
            await asyncio.sleep(0.05)
        while not isinstance(item := await late.get(timeout=10), Message):
            assert item.reason == "removed"
