"""Random clusters with slow readers, on a mesh or, for every third seed, behind a broker.

A world has a few episodes. Each draws one or two *flows*, which are publishers and readers on
channels of their own, and at most one fault.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from math import inf
from operator import methodcaller
from random import Random
from typing import Final, NamedTuple

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.unsent import Unsent
from crdtpubsub._protocol.delivery.driver import Waiter
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.pacing.grants import LAPSE_S
from crdtpubsub._protocol.delivery.pacing.reader import MARK_SHARE
from crdtpubsub.config import Config
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.queue import Queue, Task
from tests.sim.worlds.broker import BrokerWorld
from tests.sim.worlds.jobs import Faults

Program = Iterator[float]
"""Yields the seconds to sleep."""

SCOPE: Final = "main"
QUEUE_BYTES: Final = 1024 * 1024
CONFIG: Final = Config(
    outbox_bytes_max=QUEUE_BYTES // 2,
    outbox_high_water_bytes=QUEUE_BYTES // 8,
    link_credit_bytes=QUEUE_BYTES // 4,
    payload_bytes_max=32_000,
    resume_s=12.0,
)
_EPISODES: Final = 2
_MESSAGES: Final = 120  # of each publisher: enough to overflow a queue
_POLL_S: Final = 0.002
_SLACK_S: Final = 2.0  # for a publisher to learn that a queue has changed
_FAULT_S: Final = 35.0  # the longest fault, and the time to recover from it
_EPISODE_MAX_S: Final = 200.0


class _Mesh(World):
    outbox_bytes_max = CONFIG.outbox_bytes_max


class _Brokered(BrokerWorld):
    outbox_bytes_max = CONFIG.outbox_bytes_max


@dataclass(eq=False)
class Reader:
    process: Process
    queue: Queue
    channel: str
    read_s: float
    is_straggler: bool = False
    forwards_to: str | None = None
    stall_s: float = 0.0  # it stops reading once, for this long
    read_at: float = -inf  # or when its empty queue got a message
    lagged_at: float = -inf  # when its queue was last above its mark
    is_overrun: bool = False  # since it was last below that, it got a message that could not wait
    is_busy: bool = False
    reads: int = 0
    arrived: set[int] = field(default_factory=set)
    latest: dict[object, int] = field(default_factory=dict)  # by publishing task

    def __str__(self) -> str:
        return f"{self.queue.client} of node {self.process.index}"

    @property
    def lags(self) -> bool:
        return not self.queue.fits(0, MARK_SHARE)


class Sent(NamedTuple):
    process: Process
    task: Task
    readers: list[Reader]
    can_wait: bool
    laps: int  # how often readers may still forward it
    at: float


class Episode:
    """Runs the flows, and checks them against the cases in the header of `pacing/`."""

    def __init__(self, world: World, rng: Random, numbers: Iterator[int]) -> None:
        self.readers: list[Reader] = []
        self.fault_until = -inf
        self._world = world
        self._rng = rng
        self._numbers = numbers
        self._sent: dict[int, Sent] = {}
        self._publishers: list[Callable[[], object]] = []
        self._active = Counter[Process]()
        self._first_wait_at: dict[Task, float] = {}

    # ---------------------------------------------------------------- flows

    def fan(self) -> None:
        """Up to three readers, so that none is a straggler. One may stall, and then recover."""
        rng = self._rng
        channel = self._channel()
        readers = [self._add_reader(channel) for _ in range(rng.randint(1, 3))]
        readers[0].stall_s = rng.choice((0.0, 0.0, 1.0, 5.0, 2 * CONFIG.resume_s))
        for _ in range(rng.randint(1, 3)):
            to = rng.choice((None, None, None, readers[-1]))
            self._add_publisher(channel, to, can_wait=rng.random() < 0.85)

    def crowd(self) -> None:
        channel = self._channel()
        for _ in range(self._rng.randint(3, 5)):
            self._add_reader(channel).read_s = 0.0
        slow = self._add_reader(channel)
        slow.queue.insists = self._rng.random() < 0.3
        slow.is_straggler = not slow.queue.insists
        self._add_publisher(channel, pause_s=0.005)

    def pipeline(self, *, is_cycle: bool = False) -> None:
        channels = [self._channel() for _ in range(self._rng.randint(1, 3))]
        last = channels[0] if is_cycle else None
        for channel, following in zip(channels, [*channels[1:], last], strict=True):
            reader = self._add_reader(channel)
            reader.forwards_to = following
        for channel in channels if is_cycle else channels[:1]:
            self._add_publisher(channel, laps=len(channels) + 1)

    def cycle(self) -> None:
        self.pipeline(is_cycle=True)

    def _channel(self) -> str:
        return f"channel-{next(self._numbers)}"

    def _add_reader(self, channel: str) -> Reader:
        rng = self._rng
        process = rng.choice(self._world.running())
        client = f"reader-{next(self._numbers)}"
        granter = process.dispatcher.pacing.granter
        queue = Queue(granter, SCOPE, client, rng.choice((128, 1024)), QUEUE_BYTES, (channel,))
        reader = Reader(process, queue, channel, read_s=rng.choice((0.002, 0.01, 0.03)))
        queue.on_put = lambda payload: self._on_put(reader, int(payload))
        queue.on_drop = lambda _payload: self._on_drop(reader)
        process.queues[client] = queue
        process.feed(methodcaller("join", SCOPE, channel, client))
        self.readers.append(reader)
        return reader

    def _add_publisher(
        self,
        channel: str,
        to: Reader | None = None,
        *,
        can_wait: bool = True,
        pause_s: float = 0.0,
        laps: int = 0,
    ) -> None:
        process = self._rng.choice(self._world.running())

        def publish() -> Program:
            task = Task()
            for _ in range(_MESSAGES):
                yield from self._publish(process, task, channel, laps, to, can_wait=can_wait)
                yield pause_s if can_wait else 0.005

        self._publishers.append(lambda: self._run(process, publish()))

    # ---------------------------------------------------------------- programs

    def start(self) -> None:
        for publisher in self._publishers:
            publisher()

    def is_over(self) -> bool:
        return not any(self._active[process] for process in self._world.running())

    def _run(self, process: Process, program: Program) -> None:
        def step() -> None:
            if process.running:
                sleep_s = 0.05 if process.paused else next(program, None)
                if sleep_s is None:
                    self._active[process] -= 1
                else:
                    self._world.later(sleep_s, step)

        self._active[process] += 1
        self._world.later(0.0, step)

    def _read(self, reader: Reader) -> Program:
        queue = reader.queue
        while queue.payloads:
            if reader.reads == _MESSAGES // 4:
                yield reader.stall_s
            self._note_lag(reader)
            reader.reads += 1
            laps = self._sent[int(queue.take())].laps
            reader.read_at = self._world.now
            if reader.forwards_to is not None and laps:
                to = reader.forwards_to
                yield from self._publish(reader.process, queue.reader, to, laps - 1)
            yield reader.read_s
        reader.is_busy = False

    def _publish(
        self,
        process: Process,
        task: Task,
        channel: str,
        laps: int,
        to: Reader | None = None,
        *,
        can_wait: bool = True,
    ) -> Program:
        readers = [to] if to else [x for x in self.readers if x.channel == channel]
        number = next(self._numbers)
        self._sent[number] = Sent(process, task, readers, can_wait, laps, self._world.now)
        payload = (b"%d" % number).ljust(self._rng.choice((8000, 32_000)))
        if to is None:
            message = Outgoing(SCOPE, channel, payload)
        else:
            message = Outgoing(SCOPE, "", payload, owner=to.process.node, client=to.queue.client)
        blockers: Blockers = []
        process.task = task
        process.publish(message, blockers=blockers if can_wait else None)
        if blockers and isinstance(wait := blockers[0], Unsent):
            for sleep_s in self._wait(lambda: wait.ready):
                self._check_wait(self._sent[number])
                yield sleep_s
            assert wait.error is None
            blockers = wait.blockers
        yield from self._wait_for_room(process, blockers)

    def _wait_for_room(self, process: Process, blockers: Blockers) -> Program:
        until = self._world.now + CONFIG.publish_wait_max_s

        def has_room(blocker: str | Waiter) -> bool:
            if not isinstance(blocker, str):
                return blocker.ready
            is_full = process.sender.backpressure.progress_if_full(blocker) is not None
            return not is_full or self._world.now >= until

        yield from self._wait(lambda: all(map(has_room, blockers)))

    def _wait(self, is_done: Callable[[], bool]) -> Program:
        since = self._world.now
        while not is_done():
            yield max(_POLL_S, (self._world.now - since) / 10)

    # ---------------------------------------------------------------- checks

    def _note_lag(self, reader: Reader) -> None:
        if reader.lags:
            reader.lagged_at = self._world.now
        else:
            reader.is_overrun = False

    def _on_put(self, reader: Reader, number: int) -> None:
        sent = self._sent[number]
        if number <= reader.latest.get(sent.task, -1):
            self._world.checks.fail(f"message {number} reached {reader} twice, or out of order")
        reader.latest[sent.task] = number
        reader.arrived.add(number)
        self._note_lag(reader)
        is_own = reader.queue.reader is sent.task
        reader.is_overrun |= is_own or not sent.can_wait
        if not reader.is_busy:
            reader.is_busy = True
            reader.read_at = self._world.now
            self._run(reader.process, self._read(reader))

    def _idle_s(self, reader: Reader) -> float:
        return self._world.now - reader.read_at

    def _on_drop(self, reader: Reader) -> None:
        cases = {
            "straggler": reader.is_straggler,
            "stalled": self._idle_s(reader) >= CONFIG.resume_s,
            "cannot_wait": reader.is_overrun,
        }
        case = next((name for name, applies in cases.items() if applies), None)
        if case is None:
            self._world.checks.fail(f"the queue of {reader} overflows")
        self._world.rare[f"dropped_{case}"] += 1

    def _check_wait(self, sent: Sent) -> None:
        """Check that a message has a reason to wait for credit."""
        now = self._world.now
        if now < self.fault_until + LAPSE_S:
            return
        if sent.process.engine.sharded_state(SCOPE) is not None:  # it must first learn the readers
            first_wait_at = self._first_wait_at.setdefault(sent.task, now)
            if now < first_wait_at + _SLACK_S:
                return
        who = f"node {sent.process.index}"
        for reader in sent.readers:
            self._note_lag(reader)
        lagging = [x for x in sent.readers if now < x.lagged_at + _SLACK_S]
        read = [x for x in lagging if self._idle_s(x) < CONFIG.resume_s + _SLACK_S]
        if not read:
            self._world.checks.fail(f"{who} waits, although no queue that is read lags")
        if all(x.is_straggler for x in read) and not self._has_lost_node():
            self._world.checks.fail(f"{who} waits for {read[0]}, which is a straggler")
        is_stalled = any(x.stall_s for x in read)
        if not is_stalled and all(self._idle_s(x) > 2 * _SLACK_S for x in self.readers):
            self._world.checks.fail(f"{who} waits in a deadlock")

    def _has_lost_node(self) -> bool:
        return not all(reader.process.running for reader in self.readers)

    def check_arrivals(self) -> None:
        """Only a fault, or a publisher that cannot wait, may lose a message before its queue."""
        for number, sent in self._sent.items():
            for reader in sent.readers:
                are_running = sent.process.running and reader.process.running
                if number in reader.arrived or not are_running:
                    continue
                has_gap = any(at >= sent.at for at in reader.process.gap_times)
                if not (has_gap and (self.fault_until > -inf or not sent.can_wait)):
                    self._world.checks.fail(f"message {number} is lost for {reader}")

    def close(self) -> None:
        for reader in self.readers:
            reader.queue.closed = True
            reader.process.feed(methodcaller("leave", SCOPE, reader.channel, reader.queue.client))


def run_readers(seed: int, *, trace: bool = False) -> World:
    """Run the cluster of a seed, and raise `Violation` if a check fails."""
    rng = Random(f"reader world {seed}")
    weather = Weather(delay_s=rng.choice((0.0003, 0.005, 0.05)), jitter_s=0.002)
    world_type = _Brokered if seed % 3 == 2 else _Mesh
    world = world_type(seed, rng.randint(2, 4), weather=weather, config=CONFIG, trace=trace)
    faults = Faults(world, rng)
    sharded = rng.random() < 0.3
    numbers = count()
    for _ in range(_EPISODES):
        for process in world.running():
            process.feed(methodcaller("open_scope", SCOPE, sharded=sharded))
        world.run_until_quiet()
        episode = Episode(world, rng, numbers)
        flows = (episode.fan, episode.fan, episode.crowd, episode.pipeline, episode.cycle)
        for flow in rng.sample(flows, rng.randint(1, 2)):
            flow()
        world.run_for(4.0)
        episode.start()
        if rng.random() < 0.6:
            world.run_for(rng.choice((0.01, 0.1, 1.0)) * rng.random())
            faults.inject()
            episode.fault_until = world.now + _FAULT_S
            world.run_for(_FAULT_S)
        for _ in range(2):  # the last messages may be in flight at first
            world.run_until(episode.is_over, within=_EPISODE_MAX_S, what="the publishers finish")
            world.run_for(_SLACK_S)
        episode.check_arrivals()
        episode.close()
    world.run_for(LAPSE_S + _SLACK_S)
    if any(process.dispatcher.pacing.is_in_use for process in world.running()):
        world.checks.fail("a node keeps credit, a line or a queue after the last reader has left")
    return world
