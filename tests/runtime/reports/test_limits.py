"""Each limit that a peer can reach increments a counter and emits `LimitReached`."""

import asyncio
import socket
from contextlib import suppress
from time import monotonic

import pytest
import zmq

from crdtpubsub import LIMITS, Config, LimitReached, Node, NodeId, QueueFullError
from crdtpubsub._protocol.delivery.buffers.outbox import URGENT_MAX
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership import admission
from crdtpubsub._protocol.engine.membership.allowance import BURST
from crdtpubsub._protocol.engine.replication import scopes
from crdtpubsub._protocol.wire import assembly
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.encode import chunk, encode_record, frame
from crdtpubsub._protocol.wire.header import cluster_tag
from crdtpubsub._protocol.wire.messages import ANYBODY, Header, NodeInfo
from crdtpubsub._transport import accept
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import frame_from
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.frames import header_bytes
from tests.support.internals import cluster_of, core_of, engine_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

SMALL = Config(
    owner_members_max=2, candidates_max=2, peers_max=1, outboxes_bytes_max=17 * 1024 * 1024
)

TAG = cluster_tag("default")


def node_id(number):
    return NodeId(f"{number + 1000:032x}")


def info_of(number):
    """Return the node info of a process that does not exist."""
    return NodeInfo(node_id(number), "n", f"ipc:///nowhere/{number}", 0, (DEFAULT_SCOPE,))


def receive_frame(node, by, *records, to=None):
    """Pass a frame to the node, as the I/O thread does."""
    received = frame_from(by, *records, seq=1, to=node.id if to is None else to)
    core = core_of(node)
    core.run_locked(lambda: core.engine.receive(received, 100, monotonic()))
    core.wakeups.run_deferred(wake=True)


def handle_events(node, *events):
    core = core_of(node)
    with core.lock:
        for event in events:
            core.engine.handle(event, monotonic())
            core.perform()
    core.wakeups.run_deferred(wake=True)


def send_raw(node, *frames):
    """Feed bytes to the node as if from an unknown connection."""
    context = zmq.Context()
    with context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, int(WAIT_S * 1000))
        dealer.connect(node.endpoint)
        for data in frames:
            dealer.send(data)


def chunk_of(node, by, number):
    header = header_bytes(Header(TAG, by, node.id, 1 << 31, number))
    return frame(header, [chunk(number, 1000, 0, b"x" * 10)])


async def assemblies_dropped(here, there):
    send_raw(here, chunk_of(here, there.id, 1), chunk_of(here, there.id, 2))
    return there.id


async def candidates_refused(here, there):
    receive_frame(here, there.id, msg.Nodes(tuple(info_of(n) for n in range(5))))
    return there.id


async def chunks_refused(here, there):
    class NoMemory(bytearray):
        def __iadd__(self, more):
            raise MemoryError

    with pytest.MonkeyPatch.context() as full:
        full.setattr(assembly, "bytearray", NoMemory, raising=False)
        send_raw(here, chunk_of(here, there.id, 1))
        await until(lambda: here.stats().counters["chunks_refused"])
    return there.id


async def confirmed_full(here, there):
    ann = here.client("ann", max_pending=1)
    await ann.join("room", wait="all", timeout=WAIT_S)
    for n in range(2):
        await there.publish("room", n, confirm=WAIT_S)
    return ann.id


async def dials_refused(here, there):
    core_of(here).transport.links_max = 0
    receive_frame(here, node_id(1), msg.Hello(info_of(1), 7), to=ANYBODY)
    return info_of(1).endpoint


async def dropped_gossip(here, there):
    """A link that takes nothing while a lot is queued."""
    core = core_of(here)
    with core.lock:
        while not core.sender.put_gossip([there.endpoint], bytes(2**20)):
            pass
        line = core.sender.links.get(there.endpoint)
        assert line is not None
        line.outbox.clear()
    return there.id


outboxes_full = dropped_gossip  # as one outbox may hold 16 MiB, and all together 17, half is left


async def dropped_urgent(here, there):
    core = core_of(here)
    record = encode_record(msg.Ack(1, engine_of(here).info))
    with core.lock:
        for _ in range(URGENT_MAX + 1):
            core.sender.put_urgent(there.endpoint, record)
    return there.id


async def frames_malformed(here, there):
    send_raw(here, b"no frame of ours")
    return ""


async def over_budget(here, there):
    core = core_of(here)
    with core.lock:
        allowance = cluster_of(core.engine).peers[there.id].transfer_allowance
        allowance.refill(monotonic(), lambda: 0)
        allowance.spend(10 * BURST)
    receive_frame(here, there.id, msg.Pull(DEFAULT_SCOPE, here.id, (1, 2), 1))
    return there.id


async def invites_full(here, there):
    ann = here.client("ann")
    for room in ("one", "two"):
        await ann.join(room, wait="all", timeout=WAIT_S)
    with pytest.raises(QueueFullError):
        await there.join("three", there.members("one")[0])
    return there.id


async def requests_full(here, there):
    ann, data = there.client("ann"), bytes(1 << 20)
    async with stalled(there):
        core_of(here).sender.outbound.stream(there.id).on_wait_timed_out()  # as after `resume_s`
        while (await here.send(ann.address, data)).members:
            pass
        with pytest.raises(QueueFullError, match="nothing was sent"):
            await here.request(ann.address, data, timeout=WAIT_S)
    return there.id


async def owner_full(here, there):
    clients = [there.client(f"c{n}") for n in range(3)]
    for client in clients[:2]:
        await client.join("room", wait="all", timeout=WAIT_S)
    await clients[2].join("room", wait=False)
    await until(lambda: here.stats().counters.get("owner_full"))
    return there.id


async def peers_full(here, there):
    core = core_of(here)
    with core.lock:
        admission.verified(cluster_of(core.engine), info_of(1), monotonic())
        core.perform()
    return node_id(1)


async def peers_replaced(here, there):
    handle_events(here, ev.LinkDown(there.endpoint), ev.LinkRefused(there.endpoint), ev.Tick())
    await peers_full(here, there)
    return there.id


async def scope_large(here, there):
    with pytest.MonkeyPatch.context() as few:
        few.setattr(scopes, "LARGE", 1)
        for number in range(2):
            await here.client(f"c{number}").join("room")
        await until(lambda: here.stats().counters["scope_large"])
    return DEFAULT_SCOPE


async def strangers_refused(here, there):
    for n in range(5):
        receive_frame(here, node_id(n), msg.Hello(info_of(n), 7), to=ANYBODY)
    return node_id(4)


async def transport_files_short(here, there):
    with pytest.MonkeyPatch.context() as none_left:
        none_left.setattr(accept, "free_files", lambda _most: [])
        await until(lambda: here.stats().counters["transport_files_short"])
    return ""


async def assert_reported(node, events, limit, whom):
    counted = 0
    async with asyncio.timeout(WAIT_S):
        async for notice in events:
            if isinstance(notice, LimitReached) and notice.limit == limit:
                counted += notice.times
                assert notice.about == LIMITS[limit]
                if notice.whom == whom:
                    break
    assert 0 < counted <= node.stats().counters[limit]


@pytest.mark.tcp("some cases connect to the port of a node")
@pytest.mark.parametrize("limit", [x for x in LIMITS if x != "transport_connections_shut"])
@async_test
async def test_reached_limit_is_counted_and_reported(limit):
    """The function with the name of a limit reaches it, and returns the subject of the notice."""
    async with nodes(2, config=SMALL, insecure=True) as [here, there]:
        events = here.events()
        await assert_reported(here, events, limit, whom=await globals()[limit](here, there))


@async_test
async def test_surplus_connection_is_closed_counted_and_reported(monkeypatch):
    monkeypatch.setattr("crdtpubsub._transport.zmq.FDS_STRANGERS", -(10**9))
    async with Node("tcp://127.0.0.1:*") as node:
        events, port = node.events(), int(node.endpoint.rpartition(":")[2])
        stranger = socket.create_connection(("127.0.0.1", port), timeout=WAIT_S)
        with stranger, suppress(ConnectionResetError):
            while stranger.recv(100):
                pass
        await assert_reported(node, events, "transport_connections_shut", whom="")
