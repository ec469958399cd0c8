"""A simulated process: the engine and the links of a real node, on simulated time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NoReturn, Protocol

from crdtpubsub.config import Config
from crdtpubsub.engine.effects import (
    Agreed,
    Bind,
    Changed,
    Connect,
    Deliver,
    DeliverRun,
    Disconnect,
    Effect,
    Exited,
    Gap,
    Greet,
    Limited,
    Noted,
    PeerChanged,
    Redial,
    Release,
    Replied,
    Send,
    Settled,
)
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.events import Event, LinkDrained, LinkLagging, LinkUp, Received, Tick
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import InGroup
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.errors import WireError
from crdtpubsub.links.batch import PublishBatch
from crdtpubsub.links.performer import Performer
from crdtpubsub.links.sender import Sender
from crdtpubsub.links.slicing import slices
from crdtpubsub.names import NodeId
from crdtpubsub.sim.cpu import Cpu, cost_s
from crdtpubsub.wire.codec import Assemblies, Decoder, Encoder, cluster_tag
from crdtpubsub.wire.decode import Bodies
from crdtpubsub.wire.messages import (
    Ack,
    Addressed,
    Counted,
    Deltas,
    Echo,
    Frame,
    Live,
    Message,
    Publication,
    RelayedAck,
    Reply,
    Request,
    Welcome,
)

__all__ = ["CLUSTER", "REDIAL_MIN_S", "Flight", "Link", "Observer", "Process"]

CLUSTER: Final = cluster_tag("sim")

REDIAL_MIN_S: Final = 0.1

_OUTBOX_BYTES: Final = 2048
"""Small enough that outboxes overflow even in small simulations."""

_NEVER: Final = float("inf")
_TURN_S: Final = 0.0001  # a driver cannot turn its loop more often than this
_SPINS_MAX: Final = 500
_BATCH_MAX: Final = 256  # a driver handles this many inputs before it looks at its timers
_ANSWERS: Final = (Welcome, Ack, Echo)


@dataclass(slots=True, eq=False)
class Flight:
    """A frame in flight."""

    link: Link
    peer: Process
    data: bytes
    lost: bool = False


@dataclass(slots=True, eq=False)
class Link:
    """One DEALER of a process: it dials an endpoint until told to stop. Frames go one way."""

    owner: Process
    endpoint: str
    peer: Process | None = None  # the process it is connected to; None: no connection
    stalled: bool = False  # the peer reads nothing
    closed: bool = False
    redial_s: float = REDIAL_MIN_S
    dials: int = 0  # invalidates the dial that is under way
    checked: bool = False  # the first refusal was reported to the owner, or will not be
    last_arrival: float = 0.0
    flights: dict[int, Flight] = field(default_factory=dict)


class Observer(Protocol):
    """The invariant checker as a process sees it. `Checks` implements this protocol."""

    def fail(self, text: str) -> NoReturn:
        """Report a violation."""
        ...

    def after(
        self, process: Process, effects: list[Effect], *, writes: Iterable[NodeId] | None
    ) -> None:
        """Check a process after a step."""
        ...

    def refused(self, observer: NodeId, node_id: NodeId) -> None:
        """Take note that a connection to a node was refused."""
        ...


class Surroundings(Protocol):
    """What a process needs of the simulated world. `Medium` is one."""

    now: float
    rng: Random
    encoder: Encoder
    bodies: Bodies
    slots: list[Process]

    @property
    def checks(self) -> Observer:
        """The invariant checker."""
        ...

    def at(self, when: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Call `action` at that simulated time."""
        ...

    def later(self, seconds: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Call `action` after that many simulated seconds."""
        ...

    def say(self, index: int, text: str) -> None:
        """Add a line to the trace."""
        ...

    def send(self, link: Link, data: bytes) -> None:
        """Carry a frame to the other end of a connection."""
        ...

    def dial_later(self, link: Link, seconds: float) -> None:
        """Dial after a while."""
        ...

    def redial(self, link: Link) -> None:
        """Drop a connection that hangs, and dial afresh."""
        ...

    def close(self, link: Link) -> None:
        """Drop a link."""
        ...


class Process:
    """A running node. Its effects are performed by the code that does it in production.

    Sockets, the clock and the clients are simulated.
    """

    def __init__(
        self,
        world: Surroundings,
        index: int,
        node: NodeId,
        *,
        endpoint: str,
        seeds: tuple[str, ...],
        config: Config,
        rng: Random,
        name: str,
    ) -> None:
        self.world = world
        self.index = index
        self.node = node
        self.endpoint = endpoint
        self.config = config
        # The monotonic clocks of two hosts have nothing in common.
        self.clock_behind = world.now - world.rng.uniform(10.0, 1e6)
        self.running = True
        self.paused = False
        self.cpu: Cpu | None = None  # None: work takes no time
        self.slept_at: float | None = None  # since when its clock stands still
        self.links: dict[str, Link] = {}
        self.answered: set[NodeId] = set()  # peers that answered, directly or through a relay
        self.delivered: list[tuple[str, str, bytes]] = []  # (client, channel, payload)
        self.full: set[str] = set()  # clients whose queues have no room
        self.settled: dict[int, dict[NodeId, tuple[Outcome, int]]] = {}  # outcomes by counter
        self.gaps: dict[NodeId, int] = {}  # publications of others that never came
        self.asked: list[tuple[NodeId, Request]] = []  # requests that local clients received
        self.replies: list[tuple[NodeId, Reply]] = []  # all replies received
        self.worked: list[tuple[str, str, bytes]] = []  # queue group jobs: (group, client, payload)
        self.exits: list[Exited] = []
        self.changes: list[Changed] = []
        self.notes: list[Noted] = []
        self.entries_in = 0  # memberships that came in deltas, known before or not
        self.faulty_frames = 0
        self.bytes_sent = 0
        self.frames_sent = 0
        self.sent: dict[str, int] = {}  # records sent, by kind
        self._inbox: deque[bytes | Event] = deque()  # waits for the process to run
        self._batch = 0  # inputs to handle before the next tick
        self._tick_due = False
        self._links_made = 0
        self._decoder = Decoder(CLUSTER, world.bodies)
        self._tick_at = _NEVER
        self._spins = 0
        self._spin_second = 0.0
        self.engine = Engine(
            node,
            name=name,
            endpoint=endpoint,
            seeds=seeds,
            config=config,
            rng=rng,
            now=self.clock(),
        )
        self.sender = Sender[PublishBatch](
            self, nullcontext(), config, CLUSTER, node, world.encoder, lambda: world.now
        )
        self.sender.outbox_bytes_max = _OUTBOX_BYTES
        self.publications = self.sender.sent
        self._performer = Performer(self.engine, self.sender, self)
        self.assemblies = Assemblies(
            node,
            self._decoder,
            config.assemblies_bytes_max,
            held=self.engine.listed,
            count=lambda what, _sender: self.engine.counters.update((what,)),
        )

    def clock(self) -> float:
        """Return the time on this host's monotonic clock."""
        return self.world.now - self.clock_behind

    # ---------------------------------------------------------------- in

    def feed(self, event: Event) -> int:
        """Hand one event to the engine, or keep it until the process runs again."""
        if not self.running:
            return 0
        if self.paused:
            self._inbox.append(event)
            return 0
        count = self.engine.handle(event, self.clock())
        self.perform(writes=() if isinstance(event, LinkUp) else None)
        return count

    def receive(self, item: bytes | Event) -> None:
        """Handle a frame or a connection event, or queue it until the process gets to it."""
        if self.running and (self.paused or self.cpu is not None):
            self._inbox.append(item)
            self._wake()
        elif self.running:
            self._handle(item)

    def _handle(self, item: bytes | Event) -> None:
        if not isinstance(item, bytes):
            self.feed(item)
            return
        try:
            arrived = self.assemblies.take(self._decoder.decode(item))
        except WireError:
            self.faulty_frames += 1
            return
        writes, size_bytes, now = self._inspect_frame(arrived), len(item), self.clock()
        if (run := self.engine.receive_in_order(arrived, size_bytes, now)) is not None:
            self.perform(run, writes=writes)
            return
        for part in slices(arrived, self.config.slice_births):
            self.engine.handle(Received(part, size_bytes), now)
            size_bytes = 0
            self._perform_effects([], writes)
        self._end_turn()

    def resume(self, *, frames_first: bool) -> None:
        """Resume the process; read queued input before the timers fire if `frames_first`."""
        self.paused = False
        if self.cpu is not None:
            self._batch = len(self._inbox) if frames_first else 0
            self._wake()
            return
        if not frames_first:
            self._tick_now()
        while self._inbox:
            self._handle(self._inbox.popleft())
        if frames_first:
            self._tick_now()

    def run_on(self, cpu: Cpu | None) -> None:
        """Move the process to a CPU, or with None to unlimited speed."""
        self.cpu = cpu
        if self.running and not self.paused:
            self.resume(frames_first=True)

    def _wake(self) -> None:
        if self.cpu is not None and self.runnable(self.cpu):
            self.cpu.wake(self)

    def runnable(self, cpu: Cpu) -> bool:
        """Return whether the process has work for this CPU."""
        active = self.cpu is cpu and self.running and not self.paused
        return active and (self._tick_due or bool(self._inbox))

    def step(self) -> float:
        """Handle one input, or tick between two batches of input; return the CPU time."""
        frames_before, bytes_before = self.frames_sent, self.bytes_sent
        item: bytes | Event = b""
        if self._batch and self._inbox:
            self._batch -= 1
            self._handle(item := self._inbox.popleft())
        elif self._tick_due:
            self._tick_now()
            self._batch = min(len(self._inbox), _BATCH_MAX)
        else:
            self._batch = min(len(self._inbox), _BATCH_MAX)
            return self.step()
        return cost_s(
            frames_sent=self.frames_sent - frames_before,
            size_bytes=self.bytes_sent - bytes_before + (len(item) if type(item) is bytes else 0),
            handshake=isinstance(item, LinkUp),
        )

    def tick(self, when: float) -> None:
        """Run the timer that was scheduled for `when`."""
        if when != self._tick_at or not self.running:
            return  # stopped, or superseded by an earlier timer
        self._tick_at, self._tick_due = _NEVER, True
        if self.cpu is not None:
            self._wake()
        elif not self.paused:
            self._tick_now()

    def _tick_now(self) -> None:
        self._tick_due = False
        if self.engine.next_deadline() <= self.clock() + 1e-9:
            self._guard_against_spinning()
            self.engine.handle(Tick(self.sender.overdue()), self.clock())
            self.assemblies.sweep()
            self.perform()
        else:
            self._schedule_tick()

    def _guard_against_spinning(self) -> None:
        second = float(int(self.world.now))
        if second != self._spin_second:
            self._spin_second, self._spins = second, 0
        self._spins += 1
        if self._spins == _SPINS_MAX + 4 * len(self.world.slots):  # each peer adds a few timers
            self.world.checks.fail(f"node {self.index} ticks {self._spins} times in one second")

    def _inspect_frame(self, arrived: Frame) -> list[NodeId]:
        """Record which peers answered; return the owners whose members the frame can change."""
        writes: list[NodeId] = []
        for message in arrived.messages:
            if isinstance(message, Deltas):
                for delta in message.deltas:
                    writes.append(delta.owner)
                    self.entries_in += sum(map(len, delta.entries.values()))
            elif isinstance(message, Live):
                writes.append(message.owner)
            elif isinstance(message, _ANSWERS):
                self.answered.add(arrived.header.sender)
            elif isinstance(message, RelayedAck) and message.info is not None:
                self.answered.add(message.target)
        return writes

    # ---------------------------------------------------------------- out

    def perform(self, *runs: DeliverRun, writes: Iterable[NodeId] | None = None) -> None:
        """Deliver `runs` and perform the engine's effects. See `Checks.after` for `writes`."""
        for run in runs:
            self.deliver_run(run)
        self._perform_effects([*runs], writes)
        self._end_turn()

    def _perform_effects(self, effects: list[Effect], writes: Iterable[NodeId] | None) -> None:
        effects += self._performer.perform()
        for effect in effects:
            if isinstance(effect, Send | Greet):
                self._count(effect.message)
        self.world.checks.after(self, effects, writes=writes)

    def _end_turn(self) -> None:
        self._performer.send_taken()
        self.send_queued()
        self._schedule_tick()

    def _count(self, message: Message) -> None:
        kind = type(message).__name__
        self.sent[kind] = self.sent.get(kind, 0) + 1

    def send_queued(self) -> None:
        """Send until each queue is empty, or its peer reads nothing."""
        sender, later = self.sender, self.world.later
        while sender.lagging:
            later(0.0, self.feed, LinkLagging(sender.lagging.pop(0)))
        while sender.ready:
            for endpoint in sender.drain():
                line = sender.line(endpoint)
                if line is not None and line.outbox.lagging and not line.outbox.queued_bytes:
                    line.outbox.lagging = False
                    later(0.0, self.feed, LinkDrained(endpoint))
            for _, error in sender.failed:
                raise error

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        """Send a frame, unless the peer reads nothing. For `Sender`."""
        link = self.links.get(endpoint)
        if link is None or link.peer is None or link.stalled:
            return False
        self.bytes_sent += len(frame)
        self.frames_sent += 1
        self.world.send(link, frame)
        return True

    send_asleep = try_send

    def connected(self, link: Link, peer: Process) -> int:
        """Record a completed handshake; return the connection's number within this process."""
        self._links_made += 1
        link.peer, link.redial_s, link.last_arrival = peer, REDIAL_MIN_S, self.world.now
        self.sender.connected(link.endpoint, self._links_made)
        return self._links_made

    def publish(self, route: Route, publication: Publication) -> None:
        """Publish as the real driver does: one record per owner, local clients directly."""
        self.delivered += [
            (client, publication.channel, publication.payload) for client in route.clients
        ]
        self._publish(route.endpoints, publication)
        turns = self.engine.confirmed_groups.turns(publication.scope)
        for group, members in route.groups:
            for member in turns.order(publication.channel, group, members):
                self._pick(publication, group, member)
                turns.took(publication.channel, group, member)
                break
        self.send_queued()

    def _publish(self, endpoints: Iterable[str], message: Message) -> None:
        self._count(message)
        record = self.world.encoder.message(message)
        for endpoint in endpoints:
            self.sender.publish(endpoint, record, [])

    def _pick(self, message: Publication, group: str, member: InGroup) -> None:
        client, owner = member
        if owner == self.node:
            self.delivered.append((client, message.channel, message.payload))
            self.worked.append((group, client, message.payload))
        elif (endpoint := self.engine.link_of(owner)) is not None:
            addressed = Addressed(
                0, message.scope, message.channel, client, message.payload, group=group
            )
            self._publish((endpoint,), addressed)

    def ask_one(self, message: Addressed, wait_s: float) -> int:
        """Send a confirmed message to one member of its group; return its key in `settled`."""
        now = self.clock()
        number = self.engine.confirmed_groups.ask(message, now + wait_s, now)
        self.settled[number] = {}
        self.perform()
        return number

    def ask_own(self, message: Request) -> Outcome:
        """Deliver a request to a local client, and return the outcome."""
        if message.client not in self.engine.set_of(message.scope).clients(
            self.node, message.channel
        ):
            return Outcome.REFUSED_NOBODY
        if message.client in self.full:
            return Outcome.REFUSED_FULL
        self.asked.append((self.node, message))
        return Outcome.DELIVERED

    def ask(self, message: Counted, owners: Iterable[NodeId], wait_s: float) -> int:
        """Send a confirmed message to remote owners; return its key in `settled`."""
        now = self.clock()
        counter = self.engine.ask(message, owners, now + wait_s, now)
        self.settled[counter] = {}
        self.perform()
        return counter

    # ---------------------------------------------------------------- for the performer

    def dial(self, effect: Connect | Redial | Disconnect) -> None:
        """Let the world open, renew or close a connection."""
        endpoint = effect.endpoint
        match effect:
            case Connect():
                if endpoint not in self.links:
                    link = self.links[endpoint] = Link(self, endpoint)
                    self.sender.add(endpoint)
                    self.world.dial_later(link, _TURN_S)
            case Redial():
                if (hung := self.links.get(endpoint)) is not None:
                    self.world.redial(hung)
            case Disconnect():
                if (gone := self.links.pop(endpoint, None)) is not None:
                    self.world.close(gone)

    def deliver(self, effect: Deliver) -> None:
        """Record which clients received the message, and acknowledge it if it is confirmed."""
        publication, clients = effect.publication, effect.clients
        confirmed = isinstance(publication, Addressed) and publication.counter
        took = [client for client in clients if not (confirmed and client in self.full)]
        if isinstance(publication, Addressed) and publication.group:
            took = took[:1]
            self.worked += [(publication.group, client, publication.payload) for client in took]
        for client in took:
            self.delivered.append((client, publication.channel, publication.payload))
            if isinstance(publication, Request):
                self.asked.append((effect.sender, publication))
        if confirmed:
            full = len(clients) - len(took)
            self.engine.answered(effect.sender, confirmed, took=len(took), full=full)

    def deliver_run(self, effect: DeliverRun) -> None:
        """Record which clients received the messages."""
        for payload in effect.payloads:
            self.delivered += [(client, effect.channel, payload) for client in effect.clients]

    def on_reply(self, effect: Replied) -> None:
        """Record and acknowledge a reply."""
        self.replies.append((effect.sender, effect.reply))
        self.engine.answered(effect.sender, effect.reply.counter, took=1, full=0)

    def on_settled(self, effect: Settled) -> None:
        """Record the outcome of a confirmed message; fail if a node settles it twice."""
        outcomes = self.settled[effect.counter]
        if effect.node in outcomes:
            number = effect.counter
            self.world.checks.fail(f"node {self.index}: publication {number} is settled twice")
        outcomes[effect.node] = (effect.outcome, effect.clients)

    def on_changed(self, effect: Changed) -> None:
        """Record a membership change."""
        self.changes.append(effect)

    def on_exited(self, effect: Exited) -> None:
        """Record an Exit."""
        self.exits.append(effect)

    def on_progress(self, effect: Agreed | Bind | Release) -> None:
        """Do nothing: the script asks `Engine.unequal` itself."""

    def report(self, effect: Gap | Limited | Noted | PeerChanged) -> None:
        """Record gaps and notices, and trace changes of peer state."""
        match effect:
            case Gap(node, publications):
                self.gaps[node] = self.gaps.get(node, 0) + publications
            case Noted():
                self.notes.append(effect)
            case PeerChanged(node, _, state, _):
                self.world.say(self.index, f"holds {node[:6]} {state}")

    # ---------------------------------------------------------------- time

    def _schedule_tick(self) -> None:
        due = self.engine.next_deadline() + self.clock_behind
        due = max(due, self.world.now + _TURN_S)
        if due < self._tick_at and not self._tick_due:
            self._tick_at = due
            self.world.at(due, self.tick, due)
