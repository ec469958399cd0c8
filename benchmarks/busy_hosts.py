"""How long does `subscribe` wait on a busy site whose hosts have a core each? Simulated.

Setup     The simulator runs the real engine and codec, with the default settings and without pipes.
          Rooms open at random times on random hosts. Once a room is subscribed, another host
          publishes one message there, and the subscriber leaves a second after that has arrived.
          Each frame, call and timer occupies its host's core for a time that was measured on real
          processes, on a Xeon with 2 GHz. `benchmarks.connections` runs this site for real.
Measures  The wait from a room's start until it is subscribed, the mean share of a core that a host
          uses, and the rooms that missed their message. Waits and CPU time skip the first 1.5 s.
Excludes  Forming the cluster, encryption, and the application's own work.
Run       python -m benchmarks.busy_hosts --nodes 20 50 --rates 100 --round-trip-ms 20
Prints    A line for each size and rate. A seed always gives the same figures.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, cast

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.progress import steps
from benchmarks.harness.simulated import MET_S, Crowd
from benchmarks.harness.stats import percentile
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.effects import JoinsAcked, Progress
from crdtpubsub._protocol.engine.replication.join_acks import Round
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import Weather
from crdtpubsub.sim.cpu import BYTE_S, Cpu, Task
from crdtpubsub.sim.process import Command, Process

CLIENT: Final = "user"
ROUND_TRIP_MS: Final = 0.5
JITTER_S: Final = 0.0001
FORMED_S: Final = 2.0
"""The first room opens this long after all hosts have met."""
WARM_S: Final = 1.5
STAY_S: Final = 1.0
ROOMS_MIN: Final = 20
GIVE_UP_S: Final = 60.0
"""A message that has not arrived this long after the last room has opened is missed."""

# CPU times. With them, a round of `subscribe` costs what it does on real processes: 0.9 ms at each
# peer, and 0.15 ms for each peer at the subscriber.
WAKE_S: Final = 200e-6  # added to an input that finds the core idle
CALL_S: Final = 600e-6
TICK_S: Final = 300e-6
FRAME_S: Final = 350e-6
ANSWER_S: Final = 90e-6
ANSWER_BYTES: Final = 90
"""A shorter frame has no change to merge, and takes `ANSWER_S` instead of `FRAME_S`."""
FIRST_SEND_S: Final = 300e-6
FURTHER_SEND_S: Final = 60e-6


class Figures(NamedTuple):
    p50_ms: float
    p99_ms: float
    core_percent: float
    missed: int
    gaps: int  # calls of `on_gap`
    samples: int


class Host(Process):
    """A process whose steps have the measured costs, and whose calls wait for its core."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._subscribing: list[tuple[Round, Callable[[], None]]] = []

    def queue_call(self, command: Command) -> None:
        """Run a call of the application once the core has handled the earlier inputs."""
        self._inbox.append(command)
        self._wake()

    def subscribe(self, room: str, then: Callable[[], None]) -> None:
        """Join as `Node.subscribe` does, and call `then` when that would return."""

        def join(writer: LocalWriter) -> None:
            writer.join(DEFAULT_SCOPE, room, CLIENT, report=False)
            seq = writer.scopes[DEFAULT_SCOPE].reliances.on_subscribed(room, CLIENT)
            awaited = writer.join_acks.request(DEFAULT_SCOPE, seq)
            assert awaited is not None, "a new join must need the acknowledgements of the peers"
            self._subscribing.append((awaited, then))

        self.queue_call(join)

    def on_progress(self, effect: Progress) -> None:
        super().on_progress(effect)
        if isinstance(effect, JoinsAcked):
            calls, self._subscribing = self._subscribing, []
            for awaited, then in calls:
                if awaited.done:
                    then()
                else:
                    self._subscribing.append((awaited, then))

    def next_input_s(self) -> float:
        """Return the CPU time of what the next `step` handles."""
        is_in_batch = self._inputs_before_tick > 0
        if not self._inbox or (self._tick_due and not is_in_batch):
            return TICK_S
        item = self._inbox[0]
        if not isinstance(item, bytes):
            return CALL_S
        return ANSWER_S if len(item) < ANSWER_BYTES else FRAME_S + BYTE_S * len(item)

    def step(self) -> float:
        """Return the CPU time of sending. `Core` has charged `next_input_s` before the step."""
        frames_before = self.frames_sent
        super().step()
        frames = self.frames_sent - frames_before
        return FIRST_SEND_S + FURTHER_SEND_S * (frames - 1) if frames else 0.0


class Core(Cpu):
    """The core of one `Host`."""

    def cost_before_step_s(self, task: Task, *, was_idle: bool) -> float:
        wake_s = WAKE_S if was_idle else 0.0
        return wake_s + cast("Host", task).next_input_s()


class Site(Crowd):
    """Hosts with a core each, on which rooms open and end."""

    process_type = Host

    def __init__(self, hosts: int, round_trip_ms: float = ROUND_TRIP_MS, seed: int = 1) -> None:
        one_way_s = round_trip_ms / 2000  # on average
        jitter_s = min(JITTER_S, one_way_s)
        super().__init__(seed, hosts, weather=Weather(one_way_s - jitter_s / 2, jitter_s))
        self.run_until(self.met, within=MET_S)
        self.run_for(FORMED_S)
        self._hosts = cast("list[Host]", self.slots)
        self._cores = [Core(self, cores=1.0) for _ in self._hosts]
        for host, core in zip(self._hosts, self._cores, strict=True):
            host.run_on(core)
            host.on_delivery = partial(self._leave_later, host)
        self._chance = Random(seed)
        self._waits_s: dict[float, float] = {}  # by the start of the room

    def measure(self, rooms_per_s: float, seconds: float) -> Figures:
        """Open rooms for `WARM_S` and then for `seconds`. Call this once."""
        measured_from = self.now + WARM_S
        total_s = WARM_S + seconds
        rooms = round(rooms_per_s * total_s)
        for number in range(rooms):
            self.later(self._chance.random() * total_s, self._open, f"room.{number}")
        self.run_for(WARM_S)
        busy_before_s = self._busy_s()
        self.run_for(seconds)
        core_share = (self._busy_s() - busy_before_s) / seconds / len(self._cores)
        give_up_at = self.now + GIVE_UP_S
        while self._delivered() < rooms and self.now < give_up_at:
            self.run_for(0.1)
        waits_ms = [1000 * x for began_at, x in self._waits_s.items() if began_at >= measured_from]
        return Figures(
            p50_ms=round(percentile(waits_ms, 50), 1),
            p99_ms=round(percentile(waits_ms, 99), 1),
            core_percent=round(100 * core_share, 1),
            missed=rooms - self._delivered(),
            gaps=sum(len(host.gap_times) for host in self._hosts),
            samples=len(waits_ms),
        )

    def _busy_s(self) -> float:
        return sum(core.busy_s for core in self._cores)

    def _delivered(self) -> int:
        return sum(len(host.delivered) for host in self._hosts)

    def _open(self, room: str) -> None:
        subscriber, publisher = self._chance.sample(self._hosts, 2)
        subscriber.subscribe(room, then=partial(self._on_subscribed, room, self.now, publisher))

    def _on_subscribed(self, room: str, began_at: float, publisher: Host) -> None:
        self._waits_s[began_at] = self.now - began_at
        message = Outgoing(DEFAULT_SCOPE, room, room.encode())
        publisher.queue_call(lambda _writer: publisher.publish(message))

    def _leave_later(self, host: Host, payload: bytes) -> None:
        def leave(writer: LocalWriter) -> None:
            writer.leave(DEFAULT_SCOPE, payload.decode(), CLIENT, report=False)

        self.later(STAY_S, host.queue_call, leave)


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="+", default=[20, 50])
    cli.add_argument("--rates", type=int, nargs="+", default=[100], help="rooms a second")
    cli.add_argument("--round-trip-ms", type=float, default=ROUND_TRIP_MS)
    cli.add_argument("--seconds", type=float, default=5.0, help="simulated")
    cli.add_argument("--seed", type=int, default=1)
    args = cli.parse_args()
    if min(args.nodes) < 2:
        cli.error(f"--nodes must be at least 2, got {min(args.nodes)}")
    if not args.seconds > 0:
        cli.error(f"--seconds must be above 0, got {args.seconds:g}")
    if min(args.rates) * args.seconds < ROOMS_MIN:
        cli.error(f"--rates must be at least {ROOMS_MIN} / --seconds, got {min(args.rates)}")
    if not args.round_trip_ms >= 0:
        cli.error(f"--round-trip-ms must be at least 0, got {args.round_trip_ms:g}")
    for hosts in steps(args.nodes, "{} simulated hosts"):
        for rate in steps(args.rates, "{} rooms a second"):
            figures = Site(hosts, args.round_trip_ms, args.seed).measure(rate, args.seconds)
            case = f"{hosts} hosts, {rate} rooms a second, round trip {args.round_trip_ms:g} ms"
            emit("busy_hosts", case, system="simulated", **figures._asdict())


if __name__ == "__main__":
    run_command(main)
