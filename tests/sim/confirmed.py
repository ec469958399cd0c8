"""Worlds of confirmed publications, and their checker."""

from collections import defaultdict
from random import Random

from crdtpubsub.config import Config
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import CutMode, Weather
from crdtpubsub.sim.process import Process
from tests.sim.queues import QueueCheck, Verdict

QUICK = Config(
    probe_interval_s=0.2,
    probe_timeout_max_s=0.1,
    probe_timeout_min_s=0.05,
    suspicion_mult=2.0,
    suspicion_max_mult=2.0,
    forget_after_s=8.0,
)
"""Dead nodes are detected and forgotten within seconds of simulated time."""


class Confirmed:
    """A world in which all nodes send confirmed publications, with a journal of them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.check = QueueCheck()
        self.open: list[tuple[int, int, str]] = []  # publisher process, counter, payload
        self.asked = 0
        self.unasked = {}

    def join(self, *members: int, clients: int = 1) -> None:
        """Join members of these nodes to the room, and let the joins replicate."""
        for i in members:
            for n in range(clients):
                self.world.join(i, "room", f"c{n}")
        self.world.run_until_quiet()

    def ask(self, i: int, *, confirm_s: float) -> None:
        """Node `i` publishes to the room."""
        if not self.world.slots[i].running or self.world.slots[i].paused:
            return
        what = f"m{self.asked}"
        self.asked += 1
        process = self.world.slots[i]
        learning = process.engine.route(DEFAULT_SCOPE, "room").learning
        try:
            counter, owners = self.world.ask(i, "room", what.encode(), confirm_s=confirm_s)
        except QueueFullError:
            return
        # Local clients, and hidden or unknown nodes, get it without an answer on the wire.
        held = process.tickets[-1].held
        self.unasked[what] = lambda x: x not in owners and (learning or x in (*held, process.node))
        self.open.append((self.world.processes.index(process), counter, what))
        for owner in owners:
            self.check.asked(what, self.process_number(owner))

    def process_number(self, node: object) -> int:
        """Return a number that identifies a process."""
        return next(n for n, p in enumerate(self.world.processes) if p.node == node)

    def verdict(self) -> Verdict:
        """Evaluate the publications of all processes that are still running."""
        dead: set[str] = set()
        for asker, counter, what in self.open:
            process = self.world.processes[asker]
            if not process.running:
                dead.add(what)  # a dead publisher gets no outcome
            for owner, (outcome, clients) in process.settled[counter].items():
                self.check.settled(what, self.process_number(owner), outcome, clients)
        for n, process in enumerate(self.world.processes):
            for client, channel, payload in process.delivered:
                assert channel == "room"
                what = payload.decode()
                if what not in self.unasked or not self.unasked[what](process.node):
                    self.check.received(what, n, client)
        return self.check.verdict(given_up=dead)

    def overtaken(self) -> list[str]:
        """Return the messages that arrived after a later one of their publisher."""
        processes = self.world.processes
        sent = {
            what: (processes[asker], number) for number, (asker, _, what) in enumerate(self.open)
        }
        newest: defaultdict[tuple[Process, Process], int] = defaultdict(int)
        late = []
        for owner in processes:
            for _, _, payload in owner.delivered:
                publisher, number = sent[payload.decode()]
                if number < newest[publisher, owner]:
                    late.append(payload.decode())
                newest[publisher, owner] = max(newest[publisher, owner], number)
        return late

    def failure(self) -> str:
        """Describe what is wrong with the receipts and deliveries, or return ''."""
        verdict = self.verdict()
        counts = {
            "lost": verdict.lost,
            "duplicated": verdict.duplicated,
            "unexpected": verdict.unexpected,
            "never settled": verdict.open,
            "out of order": len(self.overtaken()),
        }
        return ", ".join(f"{count} {what}" for what, count in counts.items() if count)


def storm(seed: int, *, messages: int = 200) -> Confirmed:
    """Inject loss, resets with late frames, cuts, pauses and restarts; then settle."""
    rng = Random(seed)
    weather = Weather(
        loss=rng.choice((0.0, 0.0, 0.05, 0.2)),
        duplicate=rng.choice((0.0, 0.05)),
        shuffle=rng.choice((0.0, 0.05)),
    )
    nodes = rng.randint(2, 4)
    world = World(seed, nodes, weather=weather, config=QUICK)
    confirmed = Confirmed(world)
    confirmed.join(*range(nodes), clients=rng.randint(1, 2))
    for _ in range(messages):
        for _ in range(rng.choice((0, 1, 1, 5))):
            confirmed.ask(rng.randrange(nodes), confirm_s=rng.choice((0.05, 0.5, 3.0, 20.0)))
        world.run_for(rng.choice((0.0, 0.0002, 0.003, 0.05)))
        if rng.random() < 0.02:
            world.run_for(rng.choice((1.0, 5.0, 15.0)))
        if rng.random() < 0.12:
            _accident(world, rng, nodes)
        if rng.random() < 0.05:
            process = rng.choice(world.slots)
            process.full = set(rng.sample(("c0", "c1"), rng.randint(0, 2)))
    world.heal()
    world.unlag()
    world.network.calm()
    for i in range(nodes):
        world.resume(i)
    world.run_for(25.0)  # beyond the longest `confirm_s`, and the latest frame
    world.run_until_quiet()
    return confirmed


def _accident(world: World, rng: Random, nodes: int) -> None:
    i, j = rng.sample(range(nodes), 2)
    match rng.choice(("reset", "reset", "late", "cut", "cut", "sleep", "pause", "restart", "lag")):
        case "reset":
            world.reset(i, j)
            world.reset(j, i)
        case "late":
            world.reset(i, j, late_s=rng.choice((0.01, 0.3, 2.0, 12.0)))
        case "cut":
            one_way = rng.random() < 0.6
            world.cut(i, j, one_way=one_way, mode=rng.choice(list(CutMode)))
            world.later(rng.choice((0.1, 1.0, 5.0, 15.0)), world.heal)
        case "lag":
            world.lag(i, j)
            world.later(rng.choice((0.2, 2.0)), world.unlag)
        case "restart":
            if rng.random() < 0.3 and world.slots[i].running and not world.slots[i].paused:
                world.restart(i, new_port=rng.random() < 0.3)
                for client in ("c0", "c1"):
                    world.join(i, "room", client)
        case how if world.slots[i].running and not world.slots[i].paused:
            world.pause(i, clock_stands=how == "sleep")
            seconds = rng.choice((0.1, 1.0, 5.0, 20.0))
            node = world.slots[i].node

            def wake(i: int = i) -> None:
                if world.slots[i].node == node:
                    world.resume(i, frames_first=rng.random() < 0.5)

            world.later(seconds, wake)
