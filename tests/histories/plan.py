"""The starts, faults and scripts of a run: a pure function of the transport and the seed."""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from tests.chaos.schedule import Rules, Step, between
from tests.histories.settings import (
    BROKERS,
    CONNECTION_ROUND_TRIPS,
    DISTANT_ROUND_TRIP_S,
    FORMING_ROUND_TRIPS,
    HOSTS,
    OUTAGES_APART_S,
    RECOVERY_S,
    RESUME_S,
    SCRIPTS,
    SHORT_OUTAGE_S,
    UPLINK,
)

SECONDS: Final = 55.0
SHORT_OUTAGES: Final = ("short_outage", "short_outage_and_drain")
COMMON_FAULTS: Final = (
    *("pause", "kill", "drain", "reset", "cut", "split"),
    *("full_buffer", "cut_off_start", "cold_start"),
    *SHORT_OUTAGES,
)
MESH_FAULTS: Final = (*COMMON_FAULTS, "one_way", "seed_restart")
BROKER_FAULTS: Final = (*COMMON_FAULTS, "broker_restart", "broker_pause")
LOCAL_FAULTS: Final = ("pause", "kill", "drain", "full_buffer", "cold_start", "delete_directory")
"""Local discovery has no proxies, so no connection can be cut."""
FAILOVERS: Final = ("failover", "primary_kill", "primary_pause")
FAULTS: Final = {
    "mesh": MESH_FAULTS,
    "local": LOCAL_FAULTS,
    "redis": BROKER_FAULTS,
    "nats": BROKER_FAULTS,
    "sentinel": (*COMMON_FAULTS, *FAILOVERS),
    "cluster": (*COMMON_FAULTS, *FAILOVERS),
}
TRANSPORTS: Final = tuple(FAULTS)
RESTART_MIN_S: Final = 1.5
"""Enough to load the next process, so that it starts on time."""
WORK_LEAD_S: Final = 0.3
"""Work begins this long before a short outage, so that the outage interrupts open requests."""
MARGIN_S: Final = 0.3
"""Keeps two faults apart even if the driver is late."""


@dataclass(frozen=True)
class Plan:
    transport: str
    seed: int
    seconds: float
    seed_hosts: tuple[str, ...]
    steps: tuple[Step, ...]
    round_trip_s: float
    throttled_host: str | None
    bug: str = ""
    """The name of one of `PLANTED`, which all processes then have."""

    @property
    def has_secret(self) -> bool:
        """Distant runs have one, and so do the odd seeds over a broker."""
        return self.round_trip_s > 0 or (self.transport in BROKERS and self.seed % 2 == 1)


def make_plan(
    transport: str,
    seed: int,
    seconds: float = SECONDS,
    faults: Sequence[str] = (),
    *,
    is_distant: bool = False,
    is_throttled: bool = False,
) -> Plan:
    """Without `faults`, the seed chooses a few kinds, because faults can mask each other. For the
    same reason, a plan with proxies then begins with short outages that no other fault overlaps.
    """
    rng = Random(f"{transport} {seed}")
    round_trip_s = DISTANT_ROUND_TRIP_S if is_distant else 0.0
    is_mesh = transport == "mesh"
    kinds = rng.sample(FAULTS[transport], rng.randint(2, 6))
    planner = _Planner(rng, seed_hosts=HOSTS[: rng.choice([1, 1, 2, 3])] if is_mesh else ())
    spread_s = rng.choice([0, 0, 0.3, 2])
    planner.steps += [Step(rng.uniform(0, spread_s), "start", (host,), 0) for host in HOSTS]
    for at_s in (rng.uniform(0, 3), *[rng.uniform(0, seconds) for _ in range(4)]):
        planner.add_script(at_s)
    first_at_s = 4.0 + FORMING_ROUND_TRIPS * round_trip_s
    if not faults and transport != "local":
        first_at_s = planner.add_opening(first_at_s, CONNECTION_ROUND_TRIPS * round_trip_s)
    at_s = first_at_s
    long_share = rng.choice([0, 0.2, 0.4])
    while at_s < seconds - 3:
        is_long = rng.random() < long_share
        lasting_s = rng.uniform(RESUME_S - 2, RESUME_S + 12) if is_long else rng.uniform(0.2, 9)
        planner.add_fault(rng.choice(faults or kinds), at_s, min(lasting_s, seconds - at_s))
        at_s += rng.choice([0.3, 2, 5, 10, 15])
    if not faults and "failover" in FAULTS[transport]:  # each of their runs has one or two
        for share in (rng.uniform(0, 0.25), rng.uniform(0.55, 0.85)):
            at_s = first_at_s + share * (seconds - first_at_s)
            planner.add_fault(rng.choice(FAILOVERS), at_s, rng.uniform(3, 8))
    steps = sorted(planner.steps, key=lambda step: step.at_s)
    throttled_host = rng.choice(HOSTS) if is_throttled else None
    return Plan(
        transport, seed, seconds, planner.seed_hosts, tuple(steps), round_trip_s, throttled_host
    )


class _Planner:
    def __init__(self, rng: Random, seed_hosts: tuple[str, ...]) -> None:
        self.steps: list[Step] = []
        self.seed_hosts = seed_hosts
        self._rng = rng
        self._unused_scripts = list(SCRIPTS)

    def add_script(self, at_s: float) -> None:
        if self._unused_scripts:
            self.steps.append(Step(at_s, "script", (self._unused_scripts.pop(0),), 0))

    def add_opening(self, at_s: float, reconnect_s: float) -> float:
        """Add three short outages, and return the time at which other faults may begin."""
        kinds = ("short_outage", self._rng.choice(SHORT_OUTAGES), "short_outage_and_drain")
        for kind, host in zip(kinds, self._rng.sample(HOSTS, len(kinds)), strict=True):
            ends_at_s = self._short_outage(kind, host, at_s) + reconnect_s
            at_s = ends_at_s + OUTAGES_APART_S + MARGIN_S
        return ends_at_s + RECOVERY_S + MARGIN_S

    def add_fault(self, kind: str, at_s: float, lasting_s: float) -> None:
        rng = self._rng
        host, other = rng.sample(HOSTS, 2)
        script_at_s = at_s + rng.uniform(0, min(lasting_s, 3))
        match kind:
            case _ if kind in ("pause", "broker_pause", "broker_restart", *FAILOVERS):
                self.steps.append(Step(at_s, kind, (host,), lasting_s))
            case "reset" | "delete_directory":
                self.steps.append(Step(at_s, kind, (host, other), 0))
            case _ if kind in SHORT_OUTAGES:
                self._short_outage(kind, host, at_s)
            case "kill" | "drain":
                self._restart([host], at_s, kind)
            case "seed_restart" | "cold_start":
                hosts = HOSTS if kind == "cold_start" else self.seed_hosts
                back_at_s = self._restart(hosts, at_s, rng.choice(["kill", "drain"]))
                self.add_script(back_at_s + rng.choice([0.05, 0.3]))
            case "cut" | "one_way" | "split":
                side = [host, other] if kind == "split" else [host]
                only = other if kind != "split" and rng.random() < 0.5 else None
                self._cut(kind, side, at_s, lasting_s, only)
            case "cut_off_start":
                back_at_s = self._restart([host], at_s, "kill")
                self._cut("cut", [host], back_at_s - 0.2, lasting_s)
            case "full_buffer":
                self.steps.append(Step(at_s, "pause", (host,), lasting_s))
                self.steps.append(Step(script_at_s, "flood", (other,), 0))
            case _:
                raise ValueError(f"unknown fault {kind!r}")
        if kind in (
            "pause",
            "cut",
            "one_way",
            "split",
            "broker_pause",
            "broker_restart",
            *FAILOVERS,
        ):
            self.steps.append(Step(at_s + 0.1, "end_meetings", (other,), 0))
            self.steps.append(Step(at_s + lasting_s * 0.8, "end_meetings", (host,), 0))
        if rng.random() < 0.6:
            self.add_script(script_at_s)

    def _short_outage(self, kind: str, host: str, at_s: float) -> float:
        """Disconnect a host while it and a peer send each other work. Return when that ends."""
        lasting_s = self._rng.uniform(0.1, SHORT_OUTAGE_S)
        peer = self._rng.choice([each for each in HOSTS if each != host])
        for pair in ((peer, host), (host, peer)):
            self.steps.append(Step(at_s - WORK_LEAD_S, "send_work", pair, WORK_LEAD_S + lasting_s))
        ways = between([host], self._reachable_from([host]))
        self.steps.append(Step(at_s, kind, (host,), lasting_s, Rules(drop=ways)))
        return at_s + lasting_s

    def _reachable_from(self, side: list[str]) -> list[str]:
        if not self.seed_hosts:
            return [UPLINK]
        return [host for host in HOSTS + SCRIPTS if host not in side]

    def _restart(self, hosts: Sequence[str], at_s: float, kind: str) -> float:
        """End these services, and return the time at which they start again together."""
        absent_s = RESTART_MIN_S + self._rng.uniform(0, 2)
        for host in hosts:
            moves = host not in self.seed_hosts and self._rng.random() < 0.5
            self.steps.append(Step(at_s, kind, (host,), absent_s, new_port=moves))
        return at_s + absent_s

    def _cut(
        self, kind: str, side: list[str], at_s: float, lasting_s: float, only: str | None = None
    ) -> None:
        """Cut `side` off from the broker, from the host `only`, or from all other hosts."""
        others = [only] if only and self.seed_hosts else self._reachable_from(side)
        ways = between(side, others)
        if kind == "one_way":
            end = self._rng.randrange(2)
            ways = frozenset(way for way in ways if way[end] in side)
        self.steps.append(Step(at_s, "cut", tuple(side), lasting_s, Rules(drop=ways)))
