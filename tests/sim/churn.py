"""Worlds whose members never stop changing. Every call ends within a bound, and its result holds.

The oracle compares member sets. It never looks at a token or a digest.
"""

from itertools import count, permutations
from operator import methodcaller
from random import Random

from crdtpubsub._crdt.token import numbers
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.changes import seen_by_all
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.members import LIST, MemberWait
from crdtpubsub._protocol.waits.remote_join import RemoteJoin
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub.sim.faults import CutMode, Weather
from crdtpubsub.sim.process import GUEST
from tests.sim.clusters import BehindBroker, Mesh
from tests.sim.worlds.broker import BrokerWorld

SCOPE, USERS = "site", "users"
CHANGES_PER_S = 40
DELAY_S = 0.03
"""Longer than the pause between two changes, so some change is always in flight."""

BOUND_S = 1.0
REPAIR_S = 15.0


class Site:
    """Three nodes and a newcomer: in a mesh for an even seed, and else behind a broker."""

    def __init__(self, seed):
        self.rng, self.numbers, hops = Random(seed), count(), 1 + seed % 2
        self.sharded_share = (0.0, 0.0, 1.0, 0.5, 0.5, 1.0)[seed % 6]
        kind = BehindBroker if seed % 2 else Mesh
        weather = Weather(DELAY_S / hops, DELAY_S / hops / 3)
        self.world = kind(seed, 0, weather=weather)
        for _ in range(3):
            self.add_node()
        self.world.run_for(4.0)

    def add_node(self):
        process = self.world.slots[self.world.add_node()]
        sharded = self.rng.random() < self.sharded_share
        process.feed(methodcaller("open_scope", SCOPE, sharded=sharded))
        process.feed(methodcaller("follow", SCOPE, USERS))
        users = [self.join(process) for _ in range(200)]
        self.world.later(0.0, self.change, process, users)
        return process

    def join(self, process, channel=USERS):
        user = f"user-{next(self.numbers)}"
        process.feed(methodcaller("join", SCOPE, channel, user))
        return user

    def change(self, process, users):
        at = self.rng.randrange(len(users))
        if self.rng.random() < 0.3:
            process.feed(
                methodcaller("update", SCOPE, USERS, users[at], b"%d" % next(self.numbers))
            )
        else:
            process.feed(methodcaller("leave", SCOPE, USERS, users[at]))
            users[at] = self.join(process)
        self.world.later(self.rng.expovariate(CHANGES_PER_S), self.change, process, users)

    def pair(self):
        return self.rng.sample(self.world.running(), 2)

    def wait(self, process, steps, what, bound_s=BOUND_S):
        """Run an operation to its end, and stop the world within a millisecond of that."""
        call, until = process.call(steps), self.world.now + bound_s
        while not call.is_done:
            assert self.world.now < until, f"{what} has not ended within {bound_s} s"
            self.world.run_for(0.001)
        assert call.error is None

    # ---------------------------------------------------------------- the oracle

    def snapshot(self, owner):
        return owner, owner.engine.member_set(SCOPE).next_seq, versions(owner, owner)

    def lacks(self, reader, snapshot):
        """Return the changes up to a snapshot that a node does not list."""
        (owner, top, then), listed = snapshot, versions(reader, snapshot[0])
        staying = then.keys() & versions(owner, owner).keys()
        outdated = [seq for seq in staying if listed.get(seq, -1) < then[seq]]
        return outdated + [seq for seq in listed if seq < top and seq not in then]

    # ---------------------------------------------------------------- calls

    def met(self, reader, bound_s=BOUND_S):
        snapshots = [self.snapshot(x) for x in self.world.running() if x is not reader]
        self.wait(reader, CatchUp(reader.dispatcher).met(1, None), "met", bound_s)
        self.wait(reader, MemberWait(reader.dispatcher, LIST, SCOPE, USERS).steps(None), "wait_for")
        assert not any(self.lacks(reader, x) for x in snapshots), "met has returned too early"

    def synced(self):
        writer, _ = self.pair()
        snapshot, token = self.snapshot(writer), writer.engine.seen_tokens.all_changes(SCOPE)
        self.wait(writer, seen_by_all(writer.dispatcher, token, None), "synced")
        assert not any(self.lacks(x, snapshot) for x in self.world.running())

    def check_tokens(self):
        """A token names the changes of a moment, and not of the whole past."""
        for process in self.world.running():
            size = numbers(process.engine.seen_tokens.token(SCOPE).writes)
            assert size < 4 * CHANGES_PER_S, f"a token has grown to {size} numbers"

    def rejoin_after_removal(self):
        remover, owner = self.pair()
        room = f"room-{next(self.numbers)}"
        user = self.join(owner, room)
        self.world.run_for(0.2)
        removal = RemovalCall(remover.dispatcher, SCOPE, room)
        self.wait(remover, removal.steps(), "del_channel")
        owner.feed(methodcaller("join", SCOPE, room, user))
        self.world.run_for(0.3)
        assert (removal.count, removal.unanswered) == (1, set())
        assert owner.engine.member_set(SCOPE).is_member(owner.node, room, user), "join undone"

    def join_a_client_that_leaves_at_once(self):
        caller, owner = self.pair()
        room = f"room-{next(self.numbers)}"
        to = Outgoing(SCOPE, room, b"", owner=owner.node, client=GUEST)
        caller.feed(methodcaller("follow", SCOPE, room))
        join = RemoteJoin(caller.dispatcher, to, None, "", visible=True, for_integration=False)
        call = caller.call(join.steps(10.0))
        self.world.pause(caller.index)  # its event loop is busy
        self.world.run_for(0.2)
        assert owner.feed(methodcaller("leave", SCOPE, room, GUEST))
        self.world.run_for(0.1)
        self.world.resume(caller.index)
        self.world.run_until(lambda: call.is_done, within=BOUND_S, what="join")
        assert join.is_known_here

    def subscribe_beside_a_removal(self):
        remover, owner = self.pair()
        room = f"room-{next(self.numbers)}"
        first = self.join(owner, room)
        self.world.run_for(0.2)
        remover.remove(SCOPE, [(owner.node, room, first)])
        self.world.run_for(DELAY_S / 2)
        second, gaps = self.join(owner, room), len(owner.gap_times)
        owner.feed(lambda x: x.scopes[SCOPE].reliances.on_subscribed(room, second))
        remover.publish(Outgoing(SCOPE, room, b"your turn"))
        self.world.run_for(0.3)
        has_message = (second, room, b"your turn") in owner.delivered
        assert has_message or owner.gap_times[gaps:], "neither the message nor a gap"

    def partition(self):
        """Cut a node off until it is hidden. Gossip alone must repair that."""
        world, (cut_off, _) = self.world, self.pair()
        if isinstance(world, BrokerWorld):
            world.evict(cut_off.index, 6.0)
        else:
            world.partition(cut_off.index, mode=self.rng.choice((CutMode.BREAK, CutMode.DROP)))
            world.later(6.0, world.heal)
        world.run_for(6.0)
        snapshots, running = [*map(self.snapshot, world.running())], world.running()

        def is_repaired():
            is_linked = all(a.engine.link_of(b.node) for a, b in permutations(running, 2))
            return is_linked and not any(self.lacks(x, each) for x in running for each in snapshots)

        world.run_until(is_repaired, within=REPAIR_S, what="repaired")
        self.met(cut_off, bound_s=2 * BOUND_S)  # the links are new, as those of a newcomer


def versions(reader, owner):
    members = reader.engine.member_set(SCOPE)
    seqs = members.clients(owner.node, USERS).values()
    return {seq: members.attributes(owner.node, seq).version for seq in seqs}


def run_site(seed, *, partition=True):
    site = Site(seed)
    site.met(site.add_node(), bound_s=2 * BOUND_S)
    site.world.run_for(0.5)
    site.met(site.pair()[0])
    site.synced()
    site.rejoin_after_removal()
    site.join_a_client_that_leaves_at_once()
    site.subscribe_beside_a_removal()
    site.check_tokens()
    if partition:
        site.partition()
        site.synced()
