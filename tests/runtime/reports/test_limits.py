"""Each limit that a peer can reach increments a counter and emits `LimitReached`."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Final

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
from crdtpubsub._transport.zmq import ZmqTransport
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import frame_from
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.frames import header_bytes
from tests.support.internals import cluster_of, core_of, engine_of
from tests.support.nodes import WAIT_S, nodes, until

SMALL: Final = Config(
    owner_members_max=2, candidates_max=2, peers_max=1, outboxes_bytes_max=17 * 1024 * 1024
)
TAG: Final = cluster_tag("default")


def node_id(number: int) -> NodeId:
    return NodeId(f"{number + 1000:032x}")


def info_of(number: int) -> NodeInfo:
    """Return the node info of a process that does not exist."""
    return NodeInfo(node_id(number), "n", f"ipc:///nowhere/{number}", 0, (DEFAULT_SCOPE,))


def receive_frame(node: Node, by: NodeId, *records: msg.Record, to: NodeId | None = None) -> None:
    """Pass a frame to the node, as the I/O thread does."""
    received = frame_from(by, *records, seq=1, to=node.id if to is None else to)
    core = core_of(node)
    core.run_locked(lambda: core.engine.receive(received, 100, monotonic()))
    core.wakeups.run_deferred(wake=True)


def handle_events(node: Node, *events: ev.Event) -> None:
    core = core_of(node)
    with core.lock:
        for event in events:
            core.engine.handle(event, monotonic())
            core.perform()
    core.wakeups.run_deferred(wake=True)


def send_raw(node: Node, *frames: bytes) -> None:
    """Feed bytes to the node as if from an unknown connection."""
    context = zmq.Context()
    with context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, int(WAIT_S * 1000))
        dealer.connect(node.endpoint)
        for data in frames:
            dealer.send(data)


def chunk_of(node: Node, by: NodeId, number: int) -> bytes:
    header = header_bytes(Header(TAG, by, node.id, 1 << 31, number))
    return frame(header, [chunk(number, 1000, 0, b"x" * 10)])


def transport_of(node: Node) -> ZmqTransport:
    transport = core_of(node).transport
    assert isinstance(transport, ZmqTransport)
    return transport


async def assemblies_dropped(here: Node, there: Node) -> str:
    send_raw(here, chunk_of(here, there.id, 1), chunk_of(here, there.id, 2))
    return there.id


async def candidates_refused(here: Node, there: Node) -> str:
    receive_frame(here, there.id, msg.Nodes(tuple(info_of(n) for n in range(5))))
    return there.id


async def chunks_refused(here: Node, there: Node) -> str:
    class NoMemory(bytearray):
        def __iadd__(self, more):
            raise MemoryError

    with pytest.MonkeyPatch.context() as full:
        full.setattr(assembly, "bytearray", NoMemory, raising=False)
        send_raw(here, chunk_of(here, there.id, 1))
        await until(lambda: here.stats().counters["chunks_refused"])
    return there.id


async def confirmed_full(here: Node, there: Node) -> str:
    ann = here.client("ann", max_pending=1)
    await ann.join("room", wait="all", timeout=WAIT_S)
    for n in range(2):
        await there.publish("room", n, confirm=WAIT_S)
    return ann.id


async def dials_refused(here: Node, there: Node) -> str:
    # Of a process; `tests/cluster/lifecycle/test_open_files.py` has one that may open few.
    setattr(transport_of(here), "links_max", 0)  # noqa: B010
    receive_frame(here, node_id(1), msg.Hello(info_of(1), 7), to=ANYBODY)
    return info_of(1).endpoint


async def dropped_gossip(here: Node, there: Node) -> str:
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


async def dropped_urgent(here: Node, there: Node) -> str:
    core = core_of(here)
    record = encode_record(msg.Ack(1, engine_of(here).info))
    with core.lock:
        for _ in range(URGENT_MAX + 1):
            core.sender.put_urgent(there.endpoint, record)
    return there.id


async def frames_malformed(here: Node, there: Node) -> str:
    send_raw(here, b"no frame of ours")
    return ""


async def over_budget(here: Node, there: Node) -> str:
    core = core_of(here)
    with core.lock:
        allowance = cluster_of(core.engine).peers[there.id].transfer_allowance
        allowance.refill(monotonic(), lambda: 0)
        allowance.spend(10 * BURST)
    receive_frame(here, there.id, msg.Pull(DEFAULT_SCOPE, here.id, (1, 2), 1))
    return there.id


async def invites_full(here: Node, there: Node) -> str:
    ann = here.client("ann")
    for room in ("one", "two"):
        await ann.join(room, wait="all", timeout=WAIT_S)
    with pytest.raises(QueueFullError):
        await there.join("three", there.members("one")[0])
    return there.id


async def requests_full(here: Node, there: Node) -> str:
    ann, data = there.client("ann"), bytes(1 << 20)
    async with stalled(there):
        core_of(here).sender.outbound.stream(there.id).on_wait_timed_out()  # as after `resume_s`
        while (await here.send(ann.address, data)).members:
            pass
        with pytest.raises(QueueFullError, match="nothing was sent"):
            await here.request(ann.address, data, timeout=WAIT_S)
    return there.id


async def owner_full(here: Node, there: Node) -> str:
    clients = [there.client(f"c{n}") for n in range(3)]
    for client in clients[:2]:
        await client.join("room", wait="all", timeout=WAIT_S)
    await clients[2].join("room", wait=False)
    await until(lambda: here.stats().counters.get("owner_full"))
    return there.id


async def peers_full(here: Node, there: Node) -> str:
    core = core_of(here)
    with core.lock:
        admission.verified(cluster_of(core.engine), info_of(1), monotonic())
        core.perform()
    return node_id(1)


async def peers_replaced(here: Node, there: Node) -> str:
    handle_events(here, ev.LinkDown(there.endpoint), ev.LinkRefused(there.endpoint), ev.Tick())
    await peers_full(here, there)
    return there.id


async def scope_large(here: Node, there: Node) -> str:
    few = pytest.MonkeyPatch()
    few.setattr(scopes, "LARGE", 1)
    try:
        for number in range(2):
            await here.client(f"c{number}").join("room")
        await until(lambda: here.stats().counters["scope_large"])
    finally:
        few.undo()
    return DEFAULT_SCOPE


async def strangers_refused(here: Node, there: Node) -> str:
    for n in range(5):
        receive_frame(here, node_id(n), msg.Hello(info_of(n), 7), to=ANYBODY)
    return node_id(4)


async def transport_connections_shut(here: Node, there: Node) -> str:
    transport_of(here)._acceptor._open_max = 0
    host, port = here.endpoint.removeprefix("tcp://").split(":")
    with socket.create_connection((host, int(port)), timeout=WAIT_S) as stranger:
        assert await asyncio.to_thread(_ended, stranger)
    return ""


def _ended(connection: socket.socket) -> bool:
    try:
        while connection.recv(100):
            pass
    except ConnectionResetError:
        pass
    return True


async def transport_files_short(here: Node, there: Node) -> str:
    """`tests/cluster/lifecycle/test_open_files.py` has a process that really has none left."""
    none_left = pytest.MonkeyPatch()
    none_left.setattr(accept, "free_files", lambda _most: [])
    try:
        await until(lambda: here.stats().counters["transport_files_short"])
    finally:
        none_left.undo()
    return ""


Reach = Callable[[Node, Node], Awaitable[str]]
REACHES: Final[dict[str, Reach]] = {limit: globals()[limit] for limit in LIMITS}


@pytest.mark.tcp("one case connects to the port of a node")
@pytest.mark.parametrize("limit", LIMITS)
def test_reached_limit_is_counted_and_reported(limit: str) -> None:
    @async_test
    async def scenario() -> None:
        async with nodes(2, config=SMALL, insecure=True) as [here, there]:
            events = here.events()
            whom = await REACHES[limit](here, there)
            counted = 0
            async with asyncio.timeout(WAIT_S):
                async for notice in events:
                    if isinstance(notice, LimitReached) and notice.limit == limit:
                        counted += notice.times
                        assert notice.about == LIMITS[limit]
                        if notice.whom == whom:
                            break
            assert 0 < counted <= here.stats().counters[limit]

    scenario()
