"""Helpers for simulation tests: inspect a node's state, reports and received messages."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.wire import encode
from crdtpubsub._protocol.wire.batch import PackedBatch, read_batch
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.messages import Control, Header, Record
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim import World
from crdtpubsub.sim.process import CLUSTER, Process
from tests.conftest import NIGHTLY, scaled
from tests.support.frames import header_bytes

QUICK: Final = Config(suspicion_mult=1.0, suspicion_max_mult=2.0, forget_after_s=20.0)
"""Dead nodes are detected and forgotten within seconds."""

Changes = list[tuple[str, str, str]]


def slow(*values: object) -> list[Any]:
    """Return these values of one parameter, marked `slow`."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def nightly(*values: object) -> list[Any]:
    """Return these values of one parameter, marked `nightly`."""
    return [pytest.param(value, marks=pytest.mark.nightly) for value in values]


def seeds(count: int, *, nightly: int) -> range:
    """Return the first seeds: `count` of them, or more in the nightly run."""
    return range(max(count, scaled(nightly)) if NIGHTLY else count)


def warnings(world: World, i: int) -> list[str]:
    """Return the kinds of the warnings that node `i` has logged."""
    return [note.kind for note in world.slots[i].notes]


def step_until(world: World, holds, *, within: float = 20.0, step_s: float = 0.0001) -> None:
    """Run in steps shorter than a frame's way, so as to act before the next one arrives."""
    deadline = world.now + within
    while not holds():
        assert world.now < deadline
        world.run_for(step_s)


def changes(world: World, i: int, channel: str | None = None) -> Changes:
    """Return what node `i` reported since the last call: (what, channel, client@node)."""
    reported = [
        (what, row[0], f"{row[1]}@{world.number(change.owner)}")
        for change in world.slots[i].changes
        for what in ("left", "joined", "updated")
        for row in getattr(change, what)
        if channel in (None, row[0])
    ]
    world.slots[i].changes.clear()
    return reported


def member_changes(world: World, i: int) -> list[tuple[str, str]]:
    """Return `changes` of all channels without their names: (what, client@node)."""
    return [(what, member) for what, _, member in changes(world, i)]


def local_members(world: World, i: int, channel: str) -> set[str]:
    """Return the members of a channel that belong to node `i`."""
    return {member for member in world.members(i, channel) if member.endswith(f"@{i}")}


def metadata(world: World, i: int, channel: str = "map") -> dict[str, bytes]:
    """Return the metadata of each client in a channel, as node `i` sees it."""
    engine = world.slots[i].engine
    extra = engine.member_set("default").attributes
    return {
        client: extra(owner, seq).meta for owner, client, seq in engine.members("default", channel)
    }


def knows(world: World, i: int, node: NodeId) -> bool:
    """Return whether node `i` has that node among its peers, in whatever state."""
    return any(peer.node == node for peer in world.slots[i].engine.peers())


def transfers(world: World) -> list[tuple[int, int, int]]:
    """Return for each node: memberships received, requests sent and deltas sent."""
    return [(p.entries_in, p.sent.get("Pull", 0), p.sent.get("Deltas", 0)) for p in world.slots]


def assert_no_more_transfers(world: World) -> None:
    """Let a minute of gossip pass in which no membership is requested or sent."""
    before = transfers(world)
    world.run_for(60.0)
    assert transfers(world) == before


def inject(
    world: World, to: int, sender: NodeId, record: Record | bytes, seq: int = 10_000
) -> None:
    """Let node `to` receive a record as if `sender` had sent it."""
    data = record if isinstance(record, bytes) else encode_record(record)
    header = Header(CLUSTER, sender, world.slots[to].node, 1, seq)
    world.slots[to].receive(frame(header_bytes(header), [data]))


def sent_messages(monkeypatch: pytest.MonkeyPatch) -> list[Record]:
    """Return a list that grows with each record that any node encodes."""
    sent: list[Record] = []
    pack_fields = encode.pack_fields

    def pack_and_log(record: object) -> bytes:
        if isinstance(record, Control):
            sent.append(record)
        else:  # a batch, with one message or several
            sent.append(read_batch(PackedBatch(*record[1:]) if type(record) is tuple else record))
        return pack_fields(record)

    monkeypatch.setattr(encode, "pack_fields", pack_and_log)
    return sent


@contextmanager
def dropping(kind: type[Record]) -> Iterator[None]:
    """Drop the gossip of this kind on all nodes, as a full queue does."""
    put_gossip = Queues.put_gossip

    def put_or_drop(queues, endpoints, record):
        is_dropped = record[1] == kind.__struct_config__.tag
        return [] if is_dropped else put_gossip(queues, endpoints, record)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Queues, "put_gossip", put_or_drop)
        yield


def roomy(process: Process) -> None:
    """Give a new process the outboxes of a real node, in place of the simulator's tiny ones."""
    process.sender.outbox_bytes_max = process.config.outbox_bytes_max
    for link in process.sender.links.values():
        link.outbox.bytes_max = process.config.outbox_bytes_max


def numbers(process: Process) -> list[int]:
    return [int(payload) for _, _, payload in process.delivered]


def in_one_room(world: World) -> World:
    """Let one client of each node join "room", and wait until all nodes list them."""
    for process in world.slots:
        world.join(process.index, "room")
    world.run_until_quiet()
    return world
