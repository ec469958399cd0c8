"""Random worlds in which subscribers wait for their peers."""

from random import Random

from crdtpubsub._crdt.delta import PATTERN, USUAL
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub.sim import World
from crdtpubsub.sim.pipes import MixedPipesWorld
from tests.sim.subscribers import received, subscribe


def run_subscriptions(seed, world_type=World):
    """What is published after a subscriber's wait arrives, or leaves a gap."""
    rng = Random(seed)
    faulty = seed % 2
    world = world_type(seed, 4, 0.05 * faulty, settle=True)
    sharded_share, owed = rng.choice((0.0, 0.5, 1.0)), []
    for i in range(4):
        world.open_scope(i, "s", sharded=rng.random() < sharded_share)
    for n in range(15):
        reader, writer = rng.sample(range(len(world.slots)), 2)
        if n == 8:
            reader = world.add_node()
            world.open_scope(reader, "s", sharded=rng.random() < sharded_share)
        if paused := faulty and n and rng.random() < 0.2:
            world.pause(writer)
        name, traits = rng.choice([(f"job.{n}.x", USUAL), (f"job.{n}.*", PATTERN)])
        waited_s = subscribe(world, reader, name, f"c{n}", scope="s", traits=traits, limit_s=10.0)
        assert faulty or waited_s < SILENT_S  # lost frames look like load, which adds patience
        if paused:
            world.run_for(rng.choice((0.0, 1.0, 10.0)))
        owed.append((reader, b"%d" % n, world.now))
        if paused:
            world.resume(writer, frames_first=False)
        world.publish(writer, f"job.{n}.x", b"%d" % n, scope="s")
        world.run_for(rng.choice((0.0, 0.001, 0.3)))
    world.run_for(20.0)
    lost = [
        payload
        for i, payload, at in owed
        if payload not in received(world, i)
        and not (faulty and any(gap_at >= at for gap_at in world.slots[i].gap_times))
    ]
    assert not lost, f"lost without a gap: {lost}"


class SubscribingWorld(MixedPipesWorld):
    """Many joins are subscriptions. A peer that a round has not asked must know all joins."""

    def join(self, i, channel, client=None, *, scope="default", **options):
        joined = super().join(i, channel, client, scope=scope, **options)
        process = self.slots[i]
        if joined and self.rng.random() < 0.5:
            seq = process.engine.member_set(scope).next_seq - 1
            rounds = []
            process.feed(lambda writer: rounds.append(writer.join_acks.request(scope, seq)))
            (sent,) = rounds
            for peer in self.running():
                is_new = sent is not None and sent.began_at == process.clock()
                if is_new and peer.node in sent.written and not peer.paused:
                    self._check_knows(peer, scope, process.node, sent.top)
        return joined

    def _check_knows(self, peer, scope, owner, top):
        if self.rng.random() < 0.5:  # else the pipe fills further
            peer.merge_pipe()
            assert peer.engine.is_visible(owner)
            assert peer.engine.replication.scopes[scope].routes_to(owner, top)
