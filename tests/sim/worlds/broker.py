"""A simulated cluster behind a broker. Its nodes run the real `Roster`, and listen nowhere."""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from crdtpubsub._protocol.engine.effects import Connect, Disconnect, Redial
from crdtpubsub._protocol.engine.events import LinkDown, LinkUp
from crdtpubsub._transport import base
from crdtpubsub._transport.broker.lag import RETRY_JITTER
from crdtpubsub._transport.broker.roster import ALL, CHECK, FIRST, Roster, address_of, for_engine
from crdtpubsub.names import VIA, NodeId
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

_SILENT_S: Final = 5.0  # until a node notices a half-open connection


class BrokerWorld(World):
    """Faults of processes are those of `World`. Faults of the network are the methods below."""

    def __init__(self, seed: int, nodes: int = 5, **options: Any) -> None:
        self.subscribed: dict[str, BrokeredProcess] = {}  # by address
        self.down_until = 0.0
        super().__init__(seed, nodes, **options)

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        return BrokeredProcess(self, index, node, **options | {"endpoint": VIA + node, "seeds": ()})

    def _brokered(self, i: int) -> BrokeredProcess:
        process = self.slots[i]
        assert isinstance(process, BrokeredProcess)
        return process

    def outage(self, seconds: float) -> None:
        """Stop the broker for a while. Messages in flight are lost."""
        self.say(-1, f"the broker is down for {seconds:g} s")
        self.down_until = max(self.down_until, self.now + seconds)
        for process in self.slots:
            self.evict(process.index)
        self.subscribed.clear()

    def evict(self, i: int, seconds: float = 0.0) -> None:
        """Close the connection of node `i`, and reject new ones for a while."""
        process = self._brokered(i)
        process.rejected_until = max(process.rejected_until, self.now + seconds)
        self.subscribed.pop(process.address, None)
        process.lose_connection(0.001)

    def half_open(self, i: int) -> None:
        """Let the connection of node `i` lose everything, while the broker keeps it."""
        self._brokered(i).lose_connection(_SILENT_S)

    def crash(self, i: int) -> None:
        super().crash(i)
        process = self._brokered(i)
        process.to_broker(partial(self.subscribed.pop, process.address, None))

    def route(self, sender: BrokeredProcess, to: str, message: bytes, tag: str) -> None:
        found = self.subscribed.values() if to == ALL else [self.subscribed.get(to)]
        receivers = [x for x in found if x is not None and x is not sender]
        for receiver in receivers:
            self._guard_against_storms()
            receiver.to_node(partial(receiver.roster.on_message, message))
        if not receivers:
            sender.to_node(partial(sender.roster.on_nobody, tag))

    def check_hosts(self, process: Process) -> list[str]:
        assert isinstance(process, BrokeredProcess)
        return [*filter(process.roster.address_of_link, process.engine.cluster.endpoints_to_test())]


class BrokeredProcess(Process):
    world: BrokerWorld

    def __init__(self, world: BrokerWorld, index: int, node: NodeId, **options: Any) -> None:
        super().__init__(world, index, node, **options)
        self.address = address_of(self.endpoint)
        self.roster = Roster(
            node,
            self.endpoint,
            self._publish,
            self.clock(),
            self.config,
            reconnect_times=self.engine.cluster.discovery.reconnect_times,
        )
        self.rejected_until = 0.0
        self._connection: object = None  # None while nothing gets through
        self._arrivals = [0.0, 0.0]  # the latest at the broker, and here: TCP keeps the order
        self._unread = deque[Callable[[float], object]]()
        self._poll_at = inf
        self.engine.brokered.start("the broker")
        world.later(0.001, self._read, self._connect)

    def _connect(self, _now: float) -> None:
        world = self.world
        if world.now < max(world.down_until, self.rejected_until):
            self.roster.on_lost("refused")
            pause_s = self.roster.lag.retry_s * world.rng.uniform(*RETRY_JITTER)
            world.later(pause_s, self._read, self._connect)
            return

        def subscribe() -> None:
            world.subscribed[self.address] = self
            self.to_node(self.roster.on_subscribed)

        self._connection = object()
        self._publish(ALL, CHECK, FIRST)
        self.to_broker(subscribe)

    def lose_connection(self, noticed_s: float) -> None:
        if self._connection is not None:
            self._connection = None
            self.world.checks.suspicions.disconnected.add(self.node)
            self.world.later(noticed_s, self._read, lambda _now: self.roster.on_lost("closed"))
            self.world.later(noticed_s, self._read, self._connect)

    def to_broker(self, action: Callable[[], object]) -> None:
        self._transmit(0, action)

    def to_node(self, action: Callable[[float], object]) -> None:
        self._transmit(1, partial(self._read, action))

    def _transmit(self, direction: int, action: Callable[[], object]) -> None:
        world, weather, connection = self.world, self.world.network.weather, self._connection
        at = world.now + weather.delay_s + weather.jitter_s * world.rng.random()
        self._arrivals[direction] = at = max(at, self._arrivals[direction])
        if connection is not None:
            world.at(at, lambda: connection is self._connection and action())

    def _publish(self, to: str, message: bytes, tag: str) -> None:
        self.to_broker(partial(self.world.route, self, to, message, tag))

    def _read(self, action: Callable[[float], object]) -> None:
        self._unread.append(action)
        self._poll()

    def _poll(self) -> None:
        if self.paused or not self.running:
            return
        roster = self.roster
        while self._unread:
            self._unread.popleft()(self.clock())
        self._time_the_broker()
        roster.tick(self.clock(), self.engine.cluster.clock.slowdown)
        while roster.events:
            self._on_event(roster.events.pop(0))
        due_at = roster.due_at + self.clock_behind + 1e-6
        if due_at < self._poll_at or (self._poll_at <= self.world.now and due_at < inf):
            self._poll_at = due_at
            self.world.at(due_at, self._poll)

    def _time_the_broker(self) -> None:
        """Stand in for the pings of `BrokerSession`: this broker answers at once."""
        self.roster.lag.on_answer(0.0)

    def _on_event(self, event: base.TransportEvent) -> None:
        match event:
            case base.FrameIn(data):
                self.world.add_to_digest(self, data)
                self.receive(data)
            case base.Connected(endpoint):
                self._links_made += 1
                self.sender.connected(endpoint, self._links_made)
                self.receive(LinkUp(endpoint, self._links_made))
            case base.Disconnected(endpoint):
                self.sender.disconnected(endpoint)
                self.receive(LinkDown(endpoint))
            case base.Writable(endpoint):
                self.sender.writable(endpoint)
                self.send_queued()
            case base.BrokerState() | base.Found() | base.Absent() | base.Unheard():
                self.receive(for_engine(event))

    def resume(self, *, frames_first: bool) -> None:
        super().resume(frames_first=frames_first)
        self._poll()

    def dial(self, effect: Connect | Redial | Disconnect) -> None:
        match effect:
            case Connect():
                self.sender.add_link(effect.endpoint)
                self.roster.connect(effect.endpoint)
            case Redial():
                self.roster.redial(effect.endpoint)
            case Disconnect():
                self.roster.disconnect(effect.endpoint)
        self.world.later(0.0, self._poll)

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        sent = self.roster.try_send(endpoint, frame)
        self.frames_sent += sent
        self.bytes_sent += sent * len(frame)
        return sent

    def send_asleep(self, endpoint: str, frame: bytes) -> bool:
        return False
