"""A node keeps serving its peers while it receives malformed or foreign input."""

import asyncio
import contextlib
import random
import resource
import socket
import subprocess
import time
from pathlib import Path

import pytest
import zmq

from crdtpubsub import Config, Message, Node, PeerDown
from tests.support import strangers
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, serving, until
from tests.support.ports import free_port
from tests.support.systems import count_files
from tests.transport.helpers import STRANGE

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.usefixtures("private_network")]


def rss_bytes():
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


def address_of(node):
    return "127.0.0.1", int(node.endpoint.rpartition(":")[2])


@contextlib.contextmanager
def dealer_to(node):
    context = zmq.Context()
    with context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 2000
        dealer.sndtimeo = 5000
        dealer.connect(node.endpoint)
        yield dealer


async def exchange_messages_during(disturb, counted=None):
    """Two nodes talk while `disturb` works on one in a thread. Then its counters are `counted`."""
    async with nodes(2, insecure=True) as (here, there), here.subscribe("room") as messages:
        events = [here.events(), there.events()]
        files, rss = count_files(), rss_bytes()
        disturbing = asyncio.create_task(asyncio.to_thread(disturb, here))
        rounds_after = 20  # what was sent is still to be read
        while rounds_after:
            rounds_after -= disturbing.done()
            await there.publish("room", rounds_after)
            assert (await messages.get(timeout=WAIT_S)).data == rounds_after
            await asyncio.sleep(0.002)
        await disturbing
        await until(lambda: counted is None or counted(here.stats().counters))
        await until(lambda: count_files() <= files + 4, timeout=20)
        assert rss_bytes() - rss < 96 * 2**20
        assert [peer.node for peer in here.peers()] == [there.id], "a stranger was admitted"
        assert [member.id for member in there.members("room")] == [messages.client.id]
    assert not [x for feed in events async for x in feed if isinstance(x, PeerDown)]


@async_test
async def test_other_protocols_do_not_disturb_peers():
    def disturb(node):
        for greeting in [*STRANGE.values()] * 20:
            stranger = socket.create_connection(address_of(node), timeout=5)
            with stranger, contextlib.suppress(ConnectionError, TimeoutError):
                stranger.sendall(greeting * 3)
                while stranger.recv(4096):
                    pass

    await exchange_messages_during(disturb)


@pytest.mark.parametrize(
    ("frames", "counted"),
    [
        (strangers.flipped_bits, lambda x: x["frames_malformed"] > 0),
        (strangers.deep_msgpack, lambda x: x["frames_malformed"] > 0),
        (strangers.unknown_records, lambda x: x["frames_malformed"] == 1),
        (
            strangers.foreign_frames,
            lambda x: x.get("frames_malformed_version") == x.get("frames_malformed_cluster") == 500,
        ),
    ],
)
@async_test
async def test_malformed_frames_are_counted_and_do_not_disturb_peers(frames, counted):
    def disturb(node):
        with dealer_to(node) as dealer:
            for data in frames(node):
                dealer.send(data)

    await exchange_messages_during(disturb, counted)


def test_an_invented_address_leads_nowhere():
    """This holds for the processes that a test starts, too."""
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    routes = subprocess.run(["cat", "/proc/net/route"], capture_output=True, check=True).stdout
    assert len(routes.splitlines()) <= 1  # the heading


async def pass_on(reader, writer, rng, corrupt):
    with contextlib.suppress(ConnectionError):
        while data := bytearray(await reader.read(65536)):
            if corrupt[0] and rng.random() < 0.3:
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            writer.write(data)
            await writer.drain()
    writer.close()


@pytest.mark.timeout(240)
@async_test
async def test_nodes_recover_from_flipped_bits(monkeypatch):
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

    async def carry(reader, writer):
        there = await asyncio.open_connection("127.0.0.1", target)
        try:
            await asyncio.gather(
                pass_on(reader, there[1], rng, corrupt),
                pass_on(there[0], writer, rng, corrupt),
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

        def linked():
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
