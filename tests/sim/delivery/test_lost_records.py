"""Protocol messages that are lost, repeated, damaged or unknown, on simulated time."""

from dataclasses import replace
from random import Random

import msgpack
import pytest

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.messages import Deltas, Header, NodeInfo, Nodes
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.checks import Violation
from crdtpubsub.sim.process import CLUSTER
from tests.sim.helpers import changes, inject, sent_messages
from tests.support.frames import header_bytes


# P03 of Erlang's pg
def test_undecodable_frames_are_dropped_and_counted() -> None:
    world = World(3, nodes=2, settle=True)
    for data in (b"", b"GET / HTTP/1.1\r\n", bytes(300)):
        world.slots[0].receive(data)
    inject(world, 0, world.slots[1].node, msgpack.packb([251, "unknown kind", {}]))
    assert world.slots[0].faulty_frames == 4
    world.join(1, "g", "me")
    world.run_until_quiet()
    assert world.members(0, "g") == {"me@1"}


# P07 of Erlang's pg
def test_members_claimed_for_another_owner_are_ignored() -> None:
    """Only the owner of a sequence number adds a member with it.

    The owner skips the claimed numbers: a node that believed the claim takes them for removed.
    """
    world = World(7, nodes=2, settle=True)
    me, other = world.slots[0].node, world.slots[1].node
    world.join(0, "g", "me")
    world.run_until_quiet()
    claim = Delta(me, (2, 9), {"g": {"forged": 5}})
    journal = world.checks.journal.history("default", me)
    journal.added |= (1 << 9) - (1 << 2)
    journal.removed |= (1 << 9) - (1 << 2)
    inject(world, 0, other, Deltas("default", (claim,)))
    assert world.members(0, "g") == {"me@0"}
    world.run_for(5.0)
    assert world.members(0, "g") == {"me@0"}
    world.join(0, "g", "late")
    world.run_until_quiet()
    assert world.members(1, "g") == {"me@0", "late@0"}


# P11 and P22 of Erlang's pg
def test_repeated_full_transfer_changes_nothing() -> None:
    world = World(22, nodes=2, settle=True)
    world.join(0, "one", "p")
    world.join(1, "one", "r")
    world.run_until_quiet()
    world.partition(0)
    world.run_for(30.0)
    world.heal()
    world.run_until_quiet()
    assert world.views("one") == {frozenset({"p@0", "r@1"})}
    changes(world, 0)
    members = world.slots[1].engine.member_set("default")
    other = world.slots[1].node
    whole = Deltas("default", (members.delta(other, members.seen(other)),))
    for n in range(3):
        inject(world, 0, other, whole, 20_000 + n)
    assert changes(world, 0) == []


def _lossy_weather_and_short_frames() -> float:
    """Return the simulated seconds until all agree, with long digests and 10 % loss."""
    world = World(172, nodes=6, config=Config(frame_bytes=128), settle=True)
    world.network.weather = Weather(loss=0.1, shuffle=0.05)
    for i in range(6):
        world.open_scope(i, "side")
        for n in range(8):
            world.join(i, f"room-{n}", "c")
            world.join(i, f"room-{n}", "c", scope="side")
    world.run_for(20.0)
    world.network.calm()
    return world.run_until_quiet()


@pytest.mark.nightly
def test_lost_digest_frames_cause_no_endless_requests() -> None:
    """Each gap requested a digest, and a gap in that digest the next: a storm."""
    assert _lossy_weather_and_short_frames() < 10.0


@pytest.mark.nightly
def test_digest_requests_without_a_pause_are_a_storm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("crdtpubsub._protocol.engine.replication.repairs.GAP_DIGEST_S", 0.0)
    with pytest.raises(Violation, match="a storm"):
        _lossy_weather_and_short_frames()


def test_convergence_after_half_of_all_frames_were_lost() -> None:
    world = World(10, nodes=5, settle=True)
    world.network.weather = replace(world.network.weather, loss=0.5)
    for n in range(40):
        world.join(n % 5, "room", f"c{n}")
        world.run_for(0.05)
    world.network.calm()
    assert world.run_until_quiet() < 30.0
    assert len(world.members(0, "room")) == 40


def test_unreachable_node_named_by_a_peer_is_not_listed() -> None:
    """Node 0 probes the named node, gets no answer, and does not list it."""
    world = World(12, nodes=3, settle=True)
    ghost = NodeId("f" * 32)
    info = NodeInfo(ghost, "ghost", "tcp://10.9.9.9:7400", 1, ("default",))
    inject(world, 0, world.slots[1].node, Nodes((info,)))
    world.run_for(30.0)
    for process in world.slots:
        assert ghost not in [peer.node for peer in process.engine.peers()]


class Tapped(World):
    """Keeps each frame, with the number of its receiver."""

    def __init__(self, *arguments, **options):
        self.frames = []
        super().__init__(*arguments, **options)

    def send(self, link, data):
        self.frames.append((link.peer.index, data))
        super().send(link, data)


def test_replayed_frames_change_nothing() -> None:
    world = Tapped(17, nodes=3, settle=True)
    rng = Random(17)
    for n in range(60):
        world.join(n % 3, "room", f"c{n % 5}")
        world.run_for(0.05)
        if n % 4 == 0:
            world.del_channel((n + 1) % 3, "room")
        for to, data in rng.sample(world.frames, 3):
            world.slots[to].receive(data)
    world.run_until_quiet()
    world.checks.final()


@pytest.mark.parametrize("seqs", [1, 3, 1000])
def test_interrupted_transfer_in_batches_of_any_size(seqs: int) -> None:
    config = Config(slice_births=seqs, transfer_births=seqs)
    world = World(18, nodes=3, config=config, settle=True)
    for n in range(60):
        world.join(0, f"room{n}", "ann")
        world.join(1, f"room{n}", "bob")
    world.run_until_quiet()
    late = world.add_node()
    for _ in range(20):
        world.run_for(0.05)
        world.reset(world.rng.randrange(3), late)
    world.crash(1)
    world.run_until_quiet()
    assert all(world.members(late, f"room{n}") == {"ann@0"} for n in range(60))


@pytest.mark.slow
@pytest.mark.parametrize("with_a_down_peer", [False, True])
def test_equal_nodes_transfer_no_members(with_a_down_peer: bool) -> None:
    world = World(21, nodes=4, settle=True)
    for n in range(100):
        world.join(n % 4, f"room{n}", "ann")
    world.run_until_quiet()
    if with_a_down_peer:
        world.vanish(3)
    world.run_for(30.0)
    for process in world.running():
        process.sent.clear()
        process.bytes_sent = 0
    world.run_for(60.0)
    for process in world.running():
        assert not {"Deltas", "Pull", "Live", "SegmentHashes"} & set(process.sent), process.sent
        assert process.bytes_sent < 60 * 3000


def test_truncated_and_random_frames_are_dropped_and_counted() -> None:
    world = Tapped(23, nodes=3, settle=True)
    world.join(0, "room", "ann")
    world.run_for(3.0)
    rng, target = Random(23), world.slots[1]
    for _, data in [*world.frames]:
        target.receive(data[: rng.randrange(len(data))])
        target.receive(rng.randbytes(rng.randrange(200)))
    assert target.faulty_frames > 50
    world.run_for(5.0)
    assert world.views("room") == {frozenset({"ann@0"})}


def test_every_sent_message_decodes_to_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    said = sent_messages(monkeypatch)
    world = World(27, nodes=4, weather=Weather(loss=0.1))
    for n in range(60):
        world.join(n % 4, f"r{n % 3}", f"c{n % 5}", meta=b"%d" % n)
        world.remove((n + 1) % 4, f"r{n % 3}", world.slots[n % 4].node, f"c{n % 5}")
        world.publish(n % 4, f"r{n % 2}", b"x")
        world.run_for(0.2)
    kinds = {type(message).__name__ for message in said}
    assert {"Hello", "Welcome", "Probe", "Ack", "Deltas", "Digest", "Pull"} <= kinds
    header = header_bytes(Header(CLUSTER, NodeId("a" * 32), NodeId("b" * 32), 1, 0))
    for message in list(said):
        data = frame(header, [encode_record(message)])
        assert Decoder(CLUSTER).decode(data).records == (message,)
