"""Random clusters that add and delete lasting channels, checked against a model with tombstones."""

from collections.abc import Iterable
from random import Random

from crdtpubsub._crdt.intervals import pairs
from crdtpubsub._protocol.engine.lasting.replica import LastingChannels
from crdtpubsub._protocol.waits.lasting import LastingCall
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.sim import CutMode, Weather, World

CHANNELS = [f"room-{n}" for n in range(8)]
Dot = tuple[NodeId, int]


def lasting(world: World, i: int, scope: str = DEFAULT_SCOPE) -> LastingChannels:
    return world.slots[i].engine.replication.scopes[scope].lasting


def finish(world: World, i: int, steps: Steps) -> None:
    """Run a call of node `i`, and stop the time within a millisecond of its return."""
    call = world.slots[i].call(steps)
    until = world.now + 60
    while not call.is_done:
        assert world.now < until, "the call does not return"
        world.run_for(0.001)
    if call.error is not None:
        raise call.error


def add(world: World, i: int, channel: str, scope: str = DEFAULT_SCOPE) -> None:
    finish(world, i, LastingCall(world.slots[i].dispatcher, scope, channel).add_and_wait())


def delete(world: World, i: int, channel: str) -> None:
    finish(world, i, RemovalCall(world.slots[i].dispatcher, DEFAULT_SCOPE, channel).steps())


class LastingHistory:
    """A change is *at risk* while its node runs and has not converged; a kill may then lose it."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.world = World(seed, self.dice.randint(3, 5), weather=Weather.draw(self.dice))
        self.nodes = range(len(self.world.slots))
        self.world.run_until_quiet()
        self.added: dict[Dot, str] = {}
        self.tombstones: set[Dot] = set()
        self.at_risk: dict[int, set[str]] = {i: set() for i in self.nodes}
        self.doubtful: set[str] = set()

    def run(self) -> None:
        for _ in range(3):
            self.churn()
            self._check()
            self._replace_all_behind_a_partition()

    def churn(self) -> None:
        survivor = self.dice.choice(self.nodes)
        for _ in range(20):
            self._step(survivor)
            self.world.run_for(self.dice.choice((0.0, 0.002, 0.1, 3.0)))

    def _step(self, survivor: int) -> None:
        i = self.dice.choice(self.nodes)
        roll = self.dice.random()
        if roll < 0.7:
            self._write(i, is_add=roll < 0.45)
        elif roll < 0.8:
            side = self.dice.sample(self.nodes, self.dice.randint(1, 2))
            self.world.partition(side, mode=self.dice.choice((CutMode.DROP, CutMode.BREAK)))
        elif roll < 0.9:
            self.world.heal()
        elif i != survivor:
            self.doubtful |= self.at_risk[i]
            self.world.restart(i)

    def _dots(self, i: int, channel: str) -> set[Dot]:
        by_creator = lasting(self.world, i).store.members.by_owner(channel)
        return {(creator, seq) for creator, adds in by_creator.items() for seq in adds.values()}

    def _write(self, i: int, *, is_add: bool) -> None:
        channel = self.dice.choice(CHANNELS)
        self.at_risk[i].add(channel)
        self.tombstones |= self._dots(i, channel)
        if not is_add:
            self.world.del_channel(i, channel)
            return
        call = LastingCall(self.world.slots[i].dispatcher, DEFAULT_SCOPE, channel)
        self.world.slots[i].feed(lambda _: call.add())
        ((seq, _),) = pairs(call.writes[0].written)
        self.added[call.writes[0].owner, seq] = channel

    def converge(self, nodes: Iterable[int]) -> None:
        stores = [lasting(self.world, i).store for i in nodes]
        self.world.run_until(
            lambda: len({store.root() for store in stores}) == 1, within=200, what="equal roots"
        )

    def _replace_all_behind_a_partition(self) -> None:
        stale, *others = self.dice.sample(self.nodes, len(self.nodes))
        self.world.partition([stale], mode=CutMode.BREAK)
        for _ in range(4):
            self._write(self.dice.choice(others), is_add=False)
        for i in others:
            self.converge(others)
            self.world.restart(i)
        self._check()
        self.world.restart(stale)
        self._check()

    def _check(self) -> None:
        self.world.heal()
        self.converge(self.nodes)
        for channel in CHANNELS:
            dots = {dot for dot, name in self.added.items() if name == channel}
            if channel in self.doubtful:  # the model adopts whichever changes have survived
                self.tombstones = (self.tombstones | dots) - self._dots(0, channel)
            for i in self.nodes:
                is_listed = channel in self.world.channels(i)
                assert is_listed == bool(dots - self.tombstones), f"{channel} is wrong on node {i}"
        self.doubtful.clear()
        for channels in self.at_risk.values():
            channels.clear()
