"""The starts, faults and scripts of a run: a pure function of the transport and the seed."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import cycle
from random import Random
from typing import Final

from tests.chaos.schedule import Rules, Shape, between
from tests.histories.settings import (
    BROKERS,
    FAILOVERS,
    HOSTS,
    MESHES,
    RESUME_S,
    SCRIPT_HOSTS,
    UPLINK,
)

ROUNDS: Final = 2
ROUND_S: Final = RESUME_S + 5
RESTART_MIN_S: Final = 1.5
"""Enough to load the next process on an idle machine, so that it starts on time."""
WORK_LEAD_S: Final = 0.3
"""Work begins this long before an outage, so that the outage interrupts open calls."""

STREAM_SHAPES: Final = {
    "far": Shape(delay_s=0.1, jitter_s=0.05),
    "narrow": Shape(delay_s=0.01, rate_bps=2e6),
}
PACKET_SHAPES: Final = {
    "lossy": Shape(loss=0.1, delay_s=0.02, jitter_s=0.01),
    "shuffled": Shape(duplicate=0.1, reorder=0.1, delay_s=0.005),
}
SHAPES: Final = STREAM_SHAPES | PACKET_SHAPES
ENDINGS: Final = ("kill", "drain", "terminate")
PROCESS_FAULTS: Final = (*ENDINGS, "pause", "stutter", "full_buffer", "cold_start")
NETWORK_FAULTS: Final = ("reset", "cut", "split", "cut_off_start", "outage", "outage_and_drain")
MESH_FAULTS: Final = (*PROCESS_FAULTS, *NETWORK_FAULTS, "one_way", "reject", "seed_restart")
BROKER_FAULTS: Final = (*PROCESS_FAULTS, *NETWORK_FAULTS)
OWN_FAULTS: Final = {
    "mesh": ("half_close", *STREAM_SHAPES),
    "netns": (*SHAPES,),
    "local": ("delete_directory",),
    "redis": ("broker_restart", "broker_pause"),
    "nats": ("broker_restart", "broker_pause"),
    "sentinel": FAILOVERS,
    "cluster": FAILOVERS,
}
"""The faults that are typical of each transport. The last round of each run has one."""
TRANSPORTS: Final = (*OWN_FAULTS,)


@dataclass(frozen=True)
class Step:
    """It begins `at_s` after its round, affects the hosts `who`, and lasts for `lasting_s`."""

    at_s: float
    kind: str
    who: tuple[str, ...]
    lasting_s: float = 0.0
    rules: Rules = field(default_factory=Rules)
    new_port: bool = False


@dataclass(frozen=True)
class Plan:
    transport: str
    seed: int
    seed_hosts: tuple[str, ...]
    rounds: tuple[tuple[Step, ...], ...]
    """The first one is the start of the cluster."""
    bugs: tuple[str, ...] = ()
    """Names of `PLANTED` bugs, which all processes then have."""
    patience_s: float = 120.0
    """How long the driver waits at the end of a round for what is still missing."""

    @property
    def has_secret(self) -> bool:
        """The proxies of `mesh` read the node ids, and pipes need a cluster without a secret."""
        return self.transport in ("netns", *BROKERS) and self.seed % 2 == 1


def faults_of(transport: str) -> tuple[str, ...]:
    if transport in MESHES:
        return MESH_FAULTS + OWN_FAULTS[transport]
    return (BROKER_FAULTS if transport in BROKERS else PROCESS_FAULTS) + OWN_FAULTS[transport]


def make_plan(transport: str, seed: int, rounds: int = ROUNDS, faults: Sequence[str] = ()) -> Plan:
    """Without `faults`, the seed chooses a few for each round, as faults can mask each other."""
    rng = Random(f"{transport} {seed}")
    seed_hosts = HOSTS[: rng.choice([1, 1, 2, 3])] if transport in MESHES else ()
    planner = _Planner(rng, seed_hosts)
    planned = [planner.plan_start()]
    for number in range(1, rounds + 1):
        kinds = rng.sample(faults_of(transport), rng.randint(2, 4))
        if number == rounds:
            kinds.insert(0, rng.choice(OWN_FAULTS[transport]))
        planned.append(planner.plan_round(faults or kinds))
    return Plan(transport, seed, seed_hosts, tuple(planned))


class _Planner:
    def __init__(self, rng: Random, seed_hosts: tuple[str, ...]) -> None:
        self._rng = rng
        self._seed_hosts = seed_hosts
        self._script_hosts = cycle(SCRIPT_HOSTS)
        self._steps: list[Step] = []

    def plan_start(self) -> tuple[Step, ...]:
        spread_s = self._rng.choice([0, 0, 0.3, 2])
        self._steps = [Step(self._rng.uniform(0, spread_s), "start", (host,)) for host in HOSTS]
        self._add_script(self._rng.uniform(0, 2))
        return tuple(self._steps)

    def plan_round(self, kinds: Sequence[str]) -> tuple[Step, ...]:
        rng = self._rng
        self._steps = []
        for _ in range(2):
            self._add_script(rng.uniform(0, ROUND_S - 2))
        at_s = 1.0
        for kind in cycle(kinds):
            lasting_s = ROUND_S if rng.random() < 0.2 else rng.uniform(0.2, 8)
            self._add_fault(kind, at_s, min(lasting_s, ROUND_S - at_s))
            at_s += rng.choice([0.3, 2, 3, 5])
            if at_s > ROUND_S - 3:
                break
        return tuple(sorted(self._steps, key=lambda step: step.at_s))

    def _add_script(self, at_s: float) -> None:
        self._steps.append(Step(at_s, "script", (next(self._script_hosts),)))

    def _add_fault(self, kind: str, at_s: float, lasting_s: float) -> None:
        rng = self._rng
        host, other = rng.sample(HOSTS, 2)
        meanwhile_s = at_s + rng.uniform(0, min(lasting_s, 3))
        match kind:
            case "reset" | "half_close" | "delete_directory":
                self._steps.append(Step(at_s, kind, (host, other)))
            case "outage" | "outage_and_drain":
                self._add_outage(kind, host, other, at_s)
            case "kill" | "drain" | "terminate":
                self._add_restart(kind, [host], at_s)
            case "seed_restart" | "cold_start":
                hosts = HOSTS if kind == "cold_start" else self._seed_hosts
                back_at_s = self._add_restart(rng.choice(ENDINGS), hosts, at_s)
                self._add_script(back_at_s + rng.choice([0.05, 0.3]))
            case "cut" | "one_way" | "reject":
                only = other if rng.random() < 0.5 else None
                self._add_cut(kind, [host], at_s, lasting_s, only)
            case "split":
                self._add_cut("cut", [host, other], at_s, lasting_s)
            case "cut_off_start":
                back_at_s = self._add_restart("kill", [host], at_s)
                self._add_cut("cut", [host], back_at_s - 0.2, min(lasting_s, ROUND_S - back_at_s))
            case "full_buffer":
                self._steps.append(Step(at_s, "pause", (host,), lasting_s))
                self._steps.append(Step(meanwhile_s, "flood", (other,)))
            case _ if kind in SHAPES:
                rules = Rules(shape=SHAPES[kind], ways=between([host], self._peers_of([host])))
                self._steps.append(Step(at_s, kind, (host,), lasting_s, rules))
            case _:
                self._steps.append(Step(at_s, kind, (host,), lasting_s))
        if rng.random() < 0.5:
            self._add_script(meanwhile_s)

    def _add_outage(self, kind: str, host: str, peer: str, at_s: float) -> None:
        """Break the connections of a host briefly, while it and a peer send each other work."""
        lasting_s = self._rng.uniform(0.1, 1.5)
        for pair in ((peer, host), (host, peer)):
            self._steps.append(Step(at_s - WORK_LEAD_S, "send_work", pair, WORK_LEAD_S + lasting_s))
        rules = Rules(drop=between([host], self._peers_of([host])))
        self._steps.append(Step(at_s, kind, (host,), lasting_s, rules))

    def _add_restart(self, kind: str, hosts: Sequence[str], at_s: float) -> float:
        """End these services, and return the time at which they start again together."""
        absent_s = RESTART_MIN_S + self._rng.uniform(0, 1.5)
        for host in hosts:
            moves = host not in self._seed_hosts and self._rng.random() < 0.5
            self._steps.append(Step(at_s, kind, (host,), absent_s, new_port=moves))
        return at_s + absent_s

    def _add_cut(
        self, kind: str, side: list[str], at_s: float, lasting_s: float, only: str | None = None
    ) -> None:
        """Cut `side` off from the broker, from the host `only`, or from all other hosts."""
        ways = between(side, [only] if only and self._seed_hosts else self._peers_of(side))
        if kind == "one_way":
            end = self._rng.randrange(2)
            ways = frozenset(way for way in ways if way[end] in side)
        rules = Rules(reject=ways) if kind == "reject" else Rules(drop=ways)
        self._steps.append(Step(at_s, kind, tuple(side), lasting_s, rules))

    def _peers_of(self, side: list[str]) -> list[str]:
        if not self._seed_hosts:
            return [UPLINK]
        return [host for host in HOSTS + SCRIPT_HOSTS if host not in side]
