"""Random simulations of the edges of a process's life: its start, its reconnect and its end.

A world is a cold start and a few episodes. Each episode has at most one fault, so that the checks
can demand delivery where the worlds of `sim/script.py` must accept a reported loss.
"""

from itertools import permutations
from random import Random
from typing import Any, Final

from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim.faults import CutMode, Weather
from crdtpubsub.sim.process import Process, SimulatedLink
from crdtpubsub.sim.world import World
from tests.sim.worlds.broker import BrokerWorld
from tests.sim.worlds.programs import Programs

_EPISODES: Final = 2
_RECONNECT_S: Final = 3.0  # the part of `resume_s` that reconnecting may take
_SEED_REDIAL_MAX_S: Final = 0.2  # as in the real transport


def _handshakes_s(weather: Weather) -> float:
    """Return the time for two first connections in a row, which counts towards `resume_s`."""
    return 20 * 2 * weather.delay_s


class _Mesh(World):
    """Each node has a single seed."""

    outbox_bytes_max = 2**20
    seed_index = 0  # for the nodes that start next

    def _seeds(self) -> tuple[str, ...]:
        return (self._endpoint(self.seed_index),)

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        process = super()._create(index, node, **options)
        if self.now > 1.0:  # after the cold start, each node may become the seed of the next
            engine = process.engine
            known = options["seeds"], process.endpoint, engine.handshake.process
            engine.cluster.discovery.start(*known, fixed_address=True)
        return process

    def dial_later(self, link: SimulatedLink, seconds: float) -> None:
        is_seed = link.endpoint in link.owner.engine.cluster.links.seeds
        super().dial_later(link, min(seconds, _SEED_REDIAL_MAX_S) if is_seed else seconds)


class _Brokered(BrokerWorld):
    outbox_bytes_max = 2**20


class _Script:
    def __init__(self, world: World, rng: Random, programs: Programs) -> None:
        self._world = world
        self._rng = rng
        self._programs = programs

    # ---------------------------------------------------------------- episodes

    def cold_start(self) -> None:
        for _ in range(self._rng.randint(2, 4)):
            self._add_node()
            self._world.run_for(self._rng.choice((0.0, 0.0, 0.002, 0.05, 0.45)))
        self._act(0.5, newcomers=0)
        self._settle()

    def episode(self) -> None:
        world, rng = self._world, self._rng
        self._programs.prepare()
        self._programs.begin_episode()
        history = self._programs.history
        special = self._stop_broker if isinstance(world, BrokerWorld) else self._restart_seed
        faults = [self._pause, self._pause, self._disconnect, self._kill, special, special]
        history.has_fault = rng.random() < 0.85
        seconds = rng.choice(faults)() if history.has_fault else 0.0
        reconnect_s = _RECONNECT_S + _handshakes_s(world.network.weather)
        history.exceeds_resume_s = seconds + reconnect_s > world.config.resume_s
        is_idle = all(process.paused for process in world.running())
        if is_idle:  # two new nodes find only each other
            self._add_node()
            world.later(rng.random() * seconds, self._add_node)
        self._act(seconds + 0.5, newcomers=0 if is_idle else rng.choice((0, 1, 2, 2)))
        self._settle()

    def _act(self, seconds: float, newcomers: int) -> None:
        """Start nodes and programs at random times, half of them at once."""
        world, rng, history = self._world, self._rng, self._programs.history
        for action in [self._add_node] * newcomers + [self._run_program] * 8:
            world.later(rng.random() * rng.choice((0.05, seconds)), action)
        answering = rng.choice((0.02, 0.3))
        for _ in range(int(seconds / 0.25) + 1):
            world.run_for(0.25)
            self._programs.answer(answering)
            history.were_hidden |= history.hidden()

    def _settle(self) -> None:
        world, programs = self._world, self._programs
        steps_left = 4  # for late calls of `on_gap`
        for _ in range(60):
            world.run_for(0.5)
            programs.answer(1.0)
            steps_left -= self._is_formed() and not programs.active
            if steps_left <= 0 and not programs.history.unfinished():
                break
        world.run_until_quiet()
        programs.check()

    def _is_formed(self) -> bool:
        running = self._world.running()
        is_linked = all(a.engine.link_of(b.node) for a, b in permutations(running, 2))
        return is_linked and not any(x.engine.cluster.doubts.keeps_log for x in running)

    # ---------------------------------------------------------------- nodes and programs

    def _run_program(self) -> None:
        if active := [process for process in self._world.running() if not process.paused]:
            self._programs.run_any(self._rng.choice(active))

    def _add_node(self) -> None:
        world, history = self._world, self._programs.history
        if isinstance(world, _Mesh):  # a new node may be the seed of the next
            new = [x.index for x in world.running() if x in history.new and history.since]
            world.seed_index = self._rng.choice([0, *new[-1:]])
        index = world.add_node()
        self._start(world.slots[index])

    def _start(self, process: Process) -> None:
        world, history = self._world, self._programs.history
        history.new.add(process)
        if isinstance(world, BrokerWorld):
            old = {x for x in world.running() if x not in history.new}
            if world.now < world.down_until or old - {*world.subscribed.values()}:
                history.cut_off.add(process)
        elif isinstance(world, _Mesh):
            seed = world.slots[world.seed_index]
            if not seed.running or seed in history.cut_off:
                history.cut_off.add(process)
        # `subscribe` does not cover the publishers behind a seed that refuses connections.
        is_covered = isinstance(world, BrokerWorld) or process not in history.cut_off
        self._programs.start(
            process, lambda: is_covered or not process.engine.cluster.doubts.keeps_log
        )

    # ---------------------------------------------------------------- faults; each returns seconds

    def _pause(self) -> float:
        world, rng, programs = self._world, self._rng, self._programs
        running, seconds = world.running(), rng.choice((0.3, 3.0, 9.0, 16.0, 16.0))
        paused = rng.choice((running, *[rng.sample(running, 1)] * 2))

        def resume(process: Process) -> None:
            for _ in range(3):  # a caller's thread may run before the I/O thread
                programs.ask(process)
            world.resume(process.index, frames_first=rng.random() < 0.5)

        for process in paused:
            programs.ask(process)
            world.pause(process.index)
            world.later(seconds, resume, process)
        return seconds

    def _disconnect(self) -> float:
        world, seconds = self._world, self._rng.choice((0.2, 1.0, 9.0))
        index = self._rng.choice(world.running()).index
        if isinstance(world, BrokerWorld):
            world.evict(index, seconds)
        else:
            world.partition(index, mode=CutMode.BREAK)
            world.later(seconds, world.heal)
        return seconds

    def _kill(self) -> float:
        world, rng = self._world, self._rng
        if len(running := world.running()) > 2:
            self._programs.history.has_kill = True
            world.crash(rng.choice(running[1:]).index)
            self._programs.run(running[0], self._programs.update_users(running[0]))
        return 0.0

    def _restart_seed(self) -> float:
        world, seconds = self._world, self._rng.choice((0.0, 0.0, 0.15, 1.0))
        assert isinstance(world, _Mesh)
        self._programs.history.has_kill = True
        self._rng.choice((world.crash, world.goodbye))(0)

        def restart() -> None:
            world.seed_index = 0
            world.restart(0)
            self._start(world.slots[0])

        world.later(seconds, restart)
        return seconds

    def _stop_broker(self) -> float:
        world, seconds = self._world, self._rng.choice((0.0, 1.0, 4.0, 9.0))
        assert isinstance(world, BrokerWorld)
        world.outage(seconds)
        return seconds


def run_edges(seed: int, *, programs: type[Programs] = Programs, trace: bool = False) -> World:
    """Run a random simulation: in a mesh for an even seed, and behind a broker for an odd one.

    Raises:
        Violation: a guarantee was broken.
    """
    rng = Random(f"edges {seed}")
    drawn = Weather.draw(rng)
    weather = Weather(drawn.delay_s, drawn.jitter_s)
    config = Config(resume_s=rng.choice((5.0, 60.0)) + _handshakes_s(weather))
    world_type = _Brokered if seed % 2 else _Mesh
    world = world_type(seed, 0, weather=weather, config=config, trace=trace)
    script = _Script(world, rng, programs(world, rng))
    script.cold_start()
    for _ in range(_EPISODES):
        script.episode()
    world.checks.final()
    return world
