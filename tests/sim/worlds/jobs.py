"""Random clusters that only work on jobs, on a mesh or, for every third seed, behind a broker.

Their faults are often seconds apart. So the cluster is healthy in between, and the ledger then
excuses nothing.
"""

from random import Random
from typing import Final

from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, Weather, World
from crdtpubsub.sim.jobs.workload import JobWork
from crdtpubsub.sim.process import Process
from tests.sim.worlds.broker import BrokerWorld

_ROUNDS: Final = 8


class Faults:
    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        kinds = [self._kill, self._pause, self._cut, self._break]
        self._kinds = rng.sample(kinds, rng.randint(1, len(kinds)))

    def inject(self) -> None:
        if active := [x for x in self._world.running() if not x.paused]:
            seconds = self._rng.choice((0.3, 2.0, 8.0, 20.0))
            self._rng.choice(self._kinds)(self._rng.choice(active), seconds)

    def _kill(self, victim: Process, seconds: float) -> None:
        world = self._world
        is_silent = self._rng.random() < 0.3 and not isinstance(world, BrokerWorld)
        (world.vanish if is_silent else world.crash)(victim.index)
        world.later(min(seconds, 2.0), self._restart, victim)

    def _restart(self, victim: Process) -> None:
        if self._world.slots[victim.index] is victim:
            self._world.restart(victim.index)

    def _pause(self, victim: Process, seconds: float) -> None:
        self._world.pause(victim.index, clock_stands=self._rng.random() < 0.3)
        frames_first = self._rng.random() < 0.5
        self._world.later(
            seconds, lambda: self._world.resume(victim.index, frames_first=frames_first)
        )

    def _cut(self, victim: Process, seconds: float) -> None:
        world = self._world
        if isinstance(world, BrokerWorld):
            world.evict(victim.index, seconds)
            return
        side = {victim.index, self._rng.choice(world.slots).index}
        world.partition(sorted(side), mode=self._rng.choice(list(CutMode)))
        world.later(seconds, world.heal)

    def _break(self, victim: Process, seconds: float) -> None:
        world = self._world
        if isinstance(world, BrokerWorld):
            world.outage(seconds)
            return
        for other in world.running():
            world.reset(victim.index, other.index)


def run_jobs(seed: int, *, trace: bool = False) -> World:
    """Run the cluster of a seed, and raise `Violation` if a check fails."""
    rng = Random(f"job world {seed}")
    config = Config(
        suspicion_mult=2.0,
        suspicion_max_mult=2.0,
        resume_s=rng.choice((3.0, 6.0, 60.0)),
        forget_after_s=rng.choice((60.0, 1200.0)),
    )
    weather = Weather(delay_s=rng.choice((0.0003, 0.005, 0.05)), jitter_s=0.002)
    world_type = BrokerWorld if seed % 3 == 2 else World
    world = world_type(seed, rng.randint(3, 5), weather=weather, config=config, trace=trace)
    work = JobWork(world, seed, closes_max=4)
    faults = Faults(world, rng)
    for _ in range(_ROUNDS):
        for process in world.running():
            if not process.paused:
                work.open(process)
        world.run_for(rng.choice((0.0, 1.0, 6.0, 12.0)))
        fault_at = rng.randrange(30)
        for step in range(30):
            if step == fault_at:
                faults.inject()
            work.operate()
            world.run_for(rng.expovariate(30.0))
    world.run_for(21.0)  # until the last fault has ended
    world.run_until_quiet()
    work.last_round()
    return world
