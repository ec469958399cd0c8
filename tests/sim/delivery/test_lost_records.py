"""Protocol messages that are lost, repeated, damaged or unknown, on simulated time."""

from random import Random

import pytest

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.wire.messages import Deltas, NodeInfo, Nodes
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.checks import Violation
from tests.sim.helpers import inject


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
