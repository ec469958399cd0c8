"""Random faults: one method for each kind, which also schedules any recovery.

`i` and `j` are the numbers of nodes. A method for a fault returns False if it cannot inject it now.

`world.slots[i]` is the newest process of node `i`; a restart replaces it with one that has a new
node id. `world.later(seconds, function, *arguments)` schedules a call in simulated time, and
`world.rare` counts the rare situations that a simulation has reached.

`Fault` defines all kinds. These need more than their names:

    CRASH, VANISH    the process dies, and its host refuses connections; or the host vanishes
    RESTART, MOVE    a new process starts, on the same port or on another
    INTRUDER         another process takes the endpoint of a running node for a while
    PAUSE, SLEEP     the process stops running for a while; in SLEEP its clock stops too
    PARTITION, CUT   two groups of nodes, or two single nodes, cannot reach each other
    RESET, LATE      connections break and reopen; in LATE, old frames arrive after new ones
    LAG              a node reads nothing from one peer, whose send buffer for it may overflow
    SLOW, THROTTLE   one process gets a CPU limit, or several share one
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from crdtpubsub.names import NodeId
from crdtpubsub.sim.cpu import IDLE_CORES
from crdtpubsub.sim.faults import ALL_FAULTS, CutMode, Fault
from crdtpubsub.sim.summary import Summary
from crdtpubsub.sim.world import World

SIDE: Final = "side"
"""A second scope, which nodes open and close during the simulation."""

_RUNNING_MIN: Final = 3  # a victim is chosen only while more nodes than this are active
_NODES_MAX: Final = 7
_ALWAYS_POSSIBLE: Final = (Fault.PARTITION, Fault.CUT, Fault.ONE_WAY, Fault.RESET, Fault.LATE)
"""The faults that can be injected in any state of the cluster."""


class FaultInjector:
    """Injects random faults into one simulation."""

    def __init__(self, world: World, rng: Random, summary: Summary) -> None:
        self.world = world
        self.rng = rng
        self.summary = summary
        kinds = rng.sample(ALL_FAULTS, rng.randint(3, len(ALL_FAULTS)))
        if not any(kind in _ALWAYS_POSSIBLE for kind in kinds):
            # A simulation goes on until it has injected five faults. With only faults that kill
            # nodes, it could run out of victims first, and would never end.
            kinds.append(rng.choice(_ALWAYS_POSSIBLE))
        self.kinds = [kind for kind in ALL_FAULTS if kind in kinds]
        # The names that operations choose from, here and in the subclass in `script.py`.
        self.channels = [f"ch{n}" for n in range(rng.randint(2, 6))]
        self.clients = [f"c{n}" for n in range(rng.randint(3, 12))]
        self.uses_side_scope = rng.random() < 0.4 or Fault.SCOPE in kinds
        self.published = 0  # numbers the payloads of that subclass
        self.joined = 0  # numbers the clients of `_join_anew`
        self.injectors: dict[Fault, Callable[[], bool]] = {
            Fault.CRASH: lambda: self._on_victim(partial(self._kill, stop=world.crash)),
            Fault.CRASH_MANY: self._crash_many,
            Fault.VANISH: lambda: self._on_victim(partial(self._kill, stop=world.vanish)),
            Fault.RESTART: lambda: self._restart(new_port=False),
            Fault.INTRUDER: lambda: self._on_victim(self._intrude),
            Fault.MOVE: lambda: self._restart(new_port=True),
            Fault.GOODBYE: lambda: self._on_victim(world.goodbye),
            Fault.LATE_JOINER: self._late_joiner,
            Fault.PAUSE: lambda: self._on_victim(partial(self._pause, clock_stands=False)),
            Fault.SLEEP: lambda: self._on_victim(partial(self._pause, clock_stands=True)),
            Fault.PARTITION: self._partition,
            Fault.CUT: lambda: self._cut(one_way=False),
            Fault.ONE_WAY: lambda: self._cut(one_way=True),
            Fault.RESET: lambda: self._reset(late_s=0.0),
            Fault.LATE: lambda: self._reset(late_s=rng.uniform(0.2, 3.0)),
            Fault.LAG: self._lag,
            Fault.SCOPE: self._scope,
            Fault.SLOW: lambda: self._throttle(shared=False),
            Fault.THROTTLE: lambda: self._throttle(shared=True),
        }

    def active(self) -> list[int]:
        """Return the nodes that run and are not paused."""
        return [p.index for p in self.world.running() if not p.paused]

    def pick_active(self) -> int:
        return self.rng.choice(self.active())

    # ---------------------------------------------------------------- faults

    def fault(self, kind: Fault | None = None) -> None:
        """Try to inject one fault: of this `kind`, or else of a random enabled one."""
        kind = kind or self.rng.choice(self.kinds)
        if self.injectors[kind]():
            self.summary.faults[kind.value] = self.summary.faults.get(kind.value, 0) + 1

    def faults(self) -> int:
        """Return how many faults were injected so far."""
        return sum(self.summary.faults.values())

    def _pick_victim(self) -> int | None:
        """Pick a node that may fail, or return None if too few nodes would remain."""
        active = self.active()
        return self.rng.choice(active) if len(active) > _RUNNING_MIN else None

    def _open_side(self, i: int) -> None:
        """Usually open the scope `SIDE` on a new node, if this simulation uses that scope."""
        if self.uses_side_scope and self.rng.random() < 0.8:
            self.world.open_scope(i, SIDE)

    def _on_victim(self, fault: Callable[[int], None]) -> bool:
        """Apply `fault` to a random node; return False if none can be spared."""
        if (i := self._pick_victim()) is None:
            return False
        fault(i)
        return True

    def _kill(self, i: int, stop: Callable[[int], None]) -> None:
        self._maybe_leave_gap(i)
        if self.world.slots[i].running:  # a crash from `_crash_many` may have come first
            stop(i)

    def _crash_many(self) -> bool:
        active = self.active()
        if len(active) < _RUNNING_MIN + 2:
            return False
        for i in self.rng.sample(active, len(active) - _RUNNING_MIN):
            after_s = self.rng.uniform(0.0, 0.02)
            self.world.later(after_s, self._crash_if, self.world.slots[i].node, i)
        return True

    def _crash_if(self, node: str, i: int) -> None:
        """Crash node `i`, unless it has stopped or restarted meanwhile."""
        if self.world.slots[i].node == node and self.world.slots[i].running:
            self.world.crash(i)

    def _maybe_leave_gap(self, i: int) -> None:
        """Half of the time, lose two joins of a node that is about to stop, then send two more.

        The lost joins leave a gap in the sequence numbers that no survivor can fill. That is
        unrelated to the gaps in messages.
        """
        world = self.world
        node_id = world.slots[i].node
        if self.rng.random() < 0.5:
            return
        others = [p.index for p in world.running() if p.index != i]
        uncut_directions = [(i, j) for j in others if world.network.passes(i, j)]
        world.network.cut(uncut_directions, CutMode.DROP)
        self._join_anew(i, clients=2)
        world.network.heal(uncut_directions)
        self._join_anew(i, clients=2)
        world.later(0.5, self._look_for_gap, node_id)

    def _join_anew(self, i: int, clients: int) -> None:
        """Join new clients, each in a separate push."""
        for _ in range(clients):
            self.joined += 1
            if self.world.slots[i].running:
                channel = self.rng.choice(self.channels)
                self.world.join(i, channel, f"new{self.joined}", meta=bytes(40))
            self.world.run_for(1.1 * self.world.config.push_interval_s)

    def _look_for_gap(self, node_id: NodeId) -> None:
        if self.world.gap_shared(node_id):  # all running nodes lack the lost joins
            self.world.rare["gap_shared"] += 1

    def _intrude(self, i: int) -> None:
        self.world.intrude(i)
        self.world.later(self._random_duration_s(), self.world.expel, i)

    def _restart(self, *, new_port: bool) -> bool:
        world = self.world
        rng = self.rng
        i = rng.randrange(len(world.slots))
        process = world.slots[i]
        if process.running and (process.paused or self._pick_victim() is None):
            return False  # the node is paused, or too few nodes would remain
        if process.running:
            self._kill(i, self._crash_or_vanish)
        world.run_for(rng.choice((0.0, 0.05, 3.0)))
        if world.slots[i].running:
            return False
        world.restart(i, new_port=new_port)
        self._open_side(i)
        return True

    def _crash_or_vanish(self, i: int) -> None:
        if self.rng.random() < 0.5:
            self.world.crash(i)
        else:
            self.world.vanish(i)

    def _late_joiner(self) -> bool:
        if len(self.world.slots) >= _NODES_MAX:
            return False
        self._open_side(self.world.add_node())
        return True

    def _random_duration_s(self) -> float:
        return self.rng.choice((0.3, 1.0, 3.0, 9.0)) * (0.5 + self.rng.random())

    def _pause(self, i: int, *, clock_stands: bool) -> None:
        self.world.pause(i, clock_stands=clock_stands)
        node = self.world.slots[i].node
        frames_first = self.rng.random() < 0.5  # it then reads its frames before its timers fire
        self.world.later(self._random_duration_s(), self._resume, node, i, frames_first)

    def _resume(self, node: str, i: int, frames_first: bool) -> None:
        if self.world.slots[i].node == node:
            self.world.resume(i, frames_first=frames_first)

    def _throttle(self, *, shared: bool) -> bool:
        running = [p.index for p in self.world.running()]
        count = self.rng.randint(2, len(running)) if shared else 1
        nodes = self.rng.sample(running, count)
        # The limit is a little less than these nodes need when idle, or a few times that.
        cores_when_idle = len(nodes) * IDLE_CORES
        self.world.throttle(nodes, cores_when_idle * self.rng.choice((0.7, 2.0, 6.0)))
        self.world.later(self._random_duration_s(), self.world.unthrottle, nodes)
        return True

    def _partition(self) -> bool:
        indexes = list(range(len(self.world.slots)))
        side = self.rng.sample(indexes, self.rng.randint(1, len(indexes) - 1))
        self.world.partition(side, mode=self.rng.choice(list(CutMode)))
        self.world.later(self._random_duration_s(), self._heal)
        return True

    def _heal(self) -> None:
        # At its end, a simulation chooses a topology, whose cuts must stay. A `_heal` that was
        # scheduled before that may fire afterwards.
        if not self.summary.topology:
            self.world.heal()

    def _pair(self) -> tuple[int, int]:
        i, j = self.rng.sample(range(len(self.world.slots)), 2)
        return i, j

    def _cut(self, *, one_way: bool) -> bool:
        i, j = self._pair()
        self.world.cut(i, j, one_way=one_way, mode=self.rng.choice(list(CutMode)))
        self.world.later(self._random_duration_s(), self._heal)
        return True

    def _reset(self, *, late_s: float) -> bool:
        for _ in range(self.rng.randint(1, 6)):
            i, j = self._pair()
            self.world.reset(i, j, late_s=late_s)
        return True

    def _lag(self) -> bool:
        if len(self.world.running()) < 2 or not self.active():
            return False
        i = self.pick_active()
        j = self.rng.choice([p.index for p in self.world.running() if p.index != i])
        self.world.lag(i, j)
        if self.rng.random() < 0.8:
            self._join_anew(i, clients=35)  # more joins than the send buffer for `j` holds
        self.world.later(self._random_duration_s(), self.world.unlag)
        return True

    def _scope(self) -> bool:
        """Open the side scope on a random node, or close it if it is open."""
        i = self.pick_active()
        node = self.world.slots[i].node
        open_scopes = self.world.checks.scopes  # by node id
        if SIDE not in open_scopes[node]:
            self.world.open_scope(i, SIDE)
            return True
        if self.rng.random() < 0.5:  # cut the node off, so that no peer hears of the close
            self.world.partition(i)
            self.world.later(2.0, self._heal)
            others = [p for p in self.world.running() if p.index != i]
            is_open_elsewhere = any(SIDE in open_scopes[p.node] for p in others)
            if is_open_elsewhere:
                self.world.rare["scope_closed_unheard"] += 1
        self.world.close_scope(i, SIDE)
        return True
