"""Simulated time, and the connections between processes and how they fail.

Each node has a number, its `index`, which is also that of its host. It keeps that over a restart.
`Medium` runs scheduled actions in the order of their time. `Network` decides when a frame arrives,
if at all, by its cuts and its `Weather`: the delays, and the rates of loss, duplication and
reordering. A frame on its way is a `Flight`, which a fault can still mark as `lost`.

A *cut* blocks one direction between two hosts, and loses the frames in flight. Its mode is one of:

    DROP     the connection stays up
    BREAK    the connection breaks, and dials get no answer
    REJECT   the connection breaks, and dials are refused

A `SimulatedLink` carries frames in one direction: from its `owner` to its `peer`, which is None
while there is no connection. Its owner learns what happens to it through events:

    `_dial` finds a listener     `Tick.accepted` after a round trip, and LinkUp after the handshake
    `_dial` finds none           LinkRefused, if the dial is refused; the link dials again
    `break_link`                 LinkDown, and LinkRefused if `refused`; the link dials again
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from hashlib import blake2b
from heapq import heappop, heappush
from random import Random
from struct import Struct
from typing import Any, Final

from crdtpubsub._protocol.engine.events import LinkDown, LinkRefused, LinkUp
from crdtpubsub._protocol.trips import SIMULATED_DIAL_TRIPS
from crdtpubsub._protocol.wire.decode import cached_bodies
from crdtpubsub.sim.cpu import Cpu
from crdtpubsub.sim.disk import Disk
from crdtpubsub.sim.faults import CutMode, Weather
from crdtpubsub.sim.process import REDIAL_MIN_S, Flight, Observer, Process, SimulatedLink

_REDIAL_MAX_S: Final = 5.0
_KEEPALIVE_S: Final = 4.0  # `check_hosts` notices a lost host after this time
_FRAMES_A_SECOND_MAX: Final = 4000  # per node; random simulations reach a few hundred
_GREETINGS_MAX: Final = 20
"""The frames that each link adds to the limit of `_guard_against_storms`. All links may form in one
second, with 4 frames each."""
_WHERE_AND_WHEN: Final = Struct("<Id")  # the receiver's number and the time, for `digest`
_WHEN: Final = 0  # the place of the time in a scheduled action

Group = int | Iterable[int]
"""The numbers of one or several nodes."""


class Medium:
    """Everything around the processes. `now` is in seconds, and only `run_for` advances it."""

    outbox_bytes_max = 2048  # so small that outboxes overflow even in small simulations

    checks: Observer  # the checker of invariants, which the subclass sets

    def __init__(self, seed: int, weather: Weather, *, trace: bool) -> None:
        self.seed = seed
        self.now = 0.0
        self.rng = Random(seed)
        self.network = Network(Random(self.rng.getrandbits(64)), weather)
        self.disks: dict[int, Disk] = {}  # by node number
        self.slots: list[Process] = []  # the newest process of each node, running or not
        self.processes: list[Process] = []  # all that have ever started
        self.listening: dict[str, Process] = {}  # by endpoint
        self.vanished: set[int] = set()  # the hosts that do not even refuse a connection
        self.trace: list[str] | None = [] if trace else None
        self.steps = 0  # how many scheduled actions have run
        self.bodies = cached_bodies()  # a cache of decoded frame bodies, which all processes share
        # The scheduled actions: a time, a serial number for ties, a function, and its arguments.
        self._heap: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._next_serial = 0
        # For `check_hosts`: checking process -> endpoint -> who last answered there, and when.
        self._host_checks: dict[Process, dict[str, tuple[Process, float]]] = {}
        self._second = -1
        self._arrived = 0  # frames within the simulated second `_second`
        self._hash = blake2b(digest_size=16)

    def running(self) -> list[Process]:
        """Return the running processes."""
        return [process for process in self.slots if process.running]

    # ---------------------------------------------------------------- CPU limits

    def throttle(self, nodes: Group, cores: float) -> None:
        """Limit these nodes to `cores` CPU cores in total. An idle node needs about 0.003 cores."""
        if not cores > 0:
            raise ValueError(f"cores must be above 0, got {cores!r}")
        self.say(-1, f"throttle {sorted(_group(nodes))} to {cores:g} cores")
        cpu = Cpu(self, cores)
        for i in sorted(_group(nodes)):
            self.slots[i].run_on(cpu)

    def unthrottle(self, nodes: Group | None = None) -> None:
        """Lift the CPU limit of these nodes, or of all. Their work then takes no time."""
        for process in self.slots:
            if process.cpu is not None and (nodes is None or process.index in _group(nodes)):
                self.say(process.index, "is no longer throttled")
                process.run_on(None)

    # ---------------------------------------------------------------- the network fails

    def partition(self, a: Group, b: Group | None = None, *, mode: CutMode = CutMode.DROP) -> None:
        """Cut all connections between the nodes `a` and `b`, or all other nodes, both ways."""
        left = _group(a)
        right = _group(b) if b is not None else set(range(len(self.slots))) - left
        self.cut(left, right, mode=mode)

    def cut(
        self, a: Group, b: Group, *, one_way: bool = False, mode: CutMode = CutMode.DROP
    ) -> None:
        """Cut the connections from `a` to `b` and, unless `one_way`, back."""
        pairs = [(x, y) for x in sorted(_group(a)) for y in sorted(_group(b))]
        if not one_way:
            pairs += [(y, x) for x, y in pairs]
        self.say(-1, f"cut {mode.value} {pairs}")
        new = set(self.network.cut(pairs, mode))
        for link in self._all_links():
            if link.peer is not None and (link.owner.index, link.peer.index) in new:
                for flight in link.flights.values():
                    flight.lost = True
                if mode is not CutMode.DROP:
                    self.break_link(link, refused=mode is CutMode.REJECT)

    def heal(self, *, keep: Iterable[tuple[int, int]] = ()) -> None:
        """Undo all cuts, except for the pairs of nodes in `keep`."""
        kept = set(keep)
        self.say(-1, "heal")
        self.network.heal([pair for pair in self.network.cuts if pair not in kept])

    def reset(self, i: int, j: int, *, late_s: float = 0.0) -> None:
        """Break the connection from `i` to `j`, and lose a suffix of the frames in flight.

        With `late_s` the rest arrives that much later, after frames of the next connection.
        """
        for link in self._all_links():
            if link.owner.index == i and link.peer is not None and link.peer.index == j:
                flights = list(link.flights.values())
                kept = self.rng.randint(0, len(flights))
                for position, flight in enumerate(flights):
                    if position >= kept:
                        flight.lost = True
                    elif late_s:  # replace the frame with a copy that arrives later
                        flight.lost = True
                        late = Flight(link, flight.peer, flight.data)
                        self._schedule_arrival(late, self.now + late_s)
                self.break_link(link, refused=False)

    def lag(self, i: int, j: int) -> None:
        """Stop node `j` from reading what node `i` sends, so that the send buffer fills."""
        for link in self.slots[i].links.values():
            if link.endpoint == self.slots[j].endpoint:
                link.stalled = True  # the link then takes no frames

    def unlag(self) -> None:
        """Undo `lag` for all nodes."""
        for link in self._all_links():
            if link.stalled:
                link.stalled = False
                link.owner.sender.writable(link.endpoint)
                link.owner.send_queued()

    def send(self, link: SimulatedLink, data: bytes) -> None:
        """Send a frame on a connection."""
        assert link.peer is not None
        for at in self.network.arrivals(link, link.peer.index, self.now):
            self._schedule_arrival(Flight(link, link.peer, data), at)

    def _schedule_arrival(self, flight: Flight, at: float) -> None:
        serial = self._next_serial  # a unique key for `flights`, because `self.at` then raises it
        self.at(at, self._arrive, serial, flight)
        flight.link.flights[serial] = flight

    def _arrive(self, number: int, flight: Flight) -> None:
        link = flight.link
        peer = flight.peer
        link.flights.pop(number, None)
        if flight.lost or not self.network.passes(link.owner.index, peer.index):
            return
        if peer.running:
            self._guard_against_storms()
            self.add_to_digest(peer, flight.data)
            if self.trace is not None:
                self.say(peer.index, f"< {link.owner.index} {len(flight.data)} bytes")
            peer.receive(flight.data)
        elif link.peer is peer and peer.index not in self.vanished:
            # The process has ended but its host runs, so the host resets the connection.
            self.break_link(link, refused=peer.endpoint not in self.listening)

    def _guard_against_storms(self) -> None:
        """Fail if nodes answer each other without end. The simulation would only seem to hang."""
        second = int(self.now)
        if second != self._second:
            self._second = second
            self._arrived = 0
        self._arrived += 1
        nodes = len(self.slots)
        if self._arrived == nodes * (_FRAMES_A_SECOND_MAX + _GREETINGS_MAX * nodes):
            self.checks.fail(f"a storm: {self._arrived} frames arrived within one second")

    def dial_later(self, link: SimulatedLink, seconds: float) -> None:
        """Dial after a while, unless something else happens to the link first."""
        link.dials += 1  # numbers the dials, so that only the latest one takes place
        self.later(seconds, self._dial, link, link.dials)

    def _dial(self, link: SimulatedLink, number: int) -> None:
        if self._find_listener(link, number) is not None:
            round_trip_s = 2 * self.network.weather.delay_s
            self.later(round_trip_s, link.owner.on_accepted, link.endpoint)
            self.later(SIMULATED_DIAL_TRIPS * round_trip_s, self._connect, link, number)

    def _connect(self, link: SimulatedLink, number: int) -> None:
        if (target := self._find_listener(link, number)) is not None:
            connection_number = link.owner.connected(link, target)
            link.owner.receive(LinkUp(link.endpoint, connection_number))

    def _find_listener(self, link: SimulatedLink, number: int) -> Process | None:
        """Return the process that a dial reaches. If there is none, dial again later."""
        if link.closed or number != link.dials:
            return None  # the link was closed, or a newer dial has replaced this one
        target = self.listening.get(link.endpoint)
        source = link.owner
        if target is None or not self.network.passes(source.index, target.index):
            self._report_refusal(link, target)
            self.dial_later(link, link.redial_s)
            link.redial_s = min(2 * link.redial_s, _REDIAL_MAX_S)
            return None
        return target

    def _report_refusal(self, link: SimulatedLink, target: Process | None) -> None:
        """Report a failed dial as refused, if the port is closed or a firewall rejects it.

        Only the first failed dial of a new link, or after `redial`, is reported. It sets
        `link.checked`. So does `break_link`, which reports a refusal itself.
        """
        if link.checked:
            return
        link.checked = True
        ever_at_endpoint = [p for p in self.processes if p.endpoint == link.endpoint]
        if not ever_at_endpoint:
            return
        newest = ever_at_endpoint[-1]
        source = link.owner.index
        port_is_closed = target is None and self._reaches(source, newest.index)
        if port_is_closed or self.network.rejects(source, newest.index):
            # The checker must know of refusals, because they allow nodes to hide a peer early.
            self.checks.refused(link.owner.node, newest.node)
            self.later(0.001, link.owner.receive, LinkRefused(link.endpoint))

    def _reaches(self, source: int, host: int) -> bool:
        return self.network.connects(source, host) and host not in self.vanished

    def break_link(self, link: SimulatedLink, *, refused: bool) -> None:
        """Break a connection; its owner gets `LinkDown`, then `LinkRefused` if `refused`."""
        if link.closed or link.peer is None:
            return
        if refused:
            self.checks.refused(link.owner.node, link.peer.node)
        link.peer = None
        link.checked = True
        link.owner.sender.disconnected(link.endpoint)
        self.later(0.001, link.owner.receive, LinkDown(link.endpoint))
        if refused:
            self.later(0.002, link.owner.receive, LinkRefused(link.endpoint))
        self.dial_later(link, link.redial_s)

    def redial(self, link: SimulatedLink) -> None:
        """Drop a connection that hangs, and dial again."""
        link.redial_s = REDIAL_MIN_S
        link.checked = False
        if link.peer is not None:
            self.break_link(link, refused=False)
        else:
            self.dial_later(link, link.redial_s)

    def check_hosts(self, process: Process) -> list[str]:
        """Return the endpoints of unresponsive peers where `process` finds a listener."""
        # A real node keeps a TCP connection to such a peer, to tell a paused process from a lost
        # host. After a cut, that connection seems to work until its keepalive fails.
        before = self._host_checks.get(process, {})
        answers = self._host_checks[process] = {}
        for endpoint in process.engine.cluster.endpoints_to_test():
            target = self.listening.get(endpoint)
            if target is not None and self._reaches(process.index, target.index):
                answers[endpoint] = target, self.now
            elif endpoint in before:
                target, answered_at = before[endpoint]
                is_cut_off = not self._reaches(process.index, target.index)
                if is_cut_off and self.now - answered_at < _KEEPALIVE_S:
                    answers[endpoint] = target, answered_at
        return [*answers]

    def close(self, link: SimulatedLink) -> None:
        """Close a link, and stop dialling."""
        link.closed = True

    def _all_links(self) -> list[SimulatedLink]:
        return [link for process in self.running() for link in process.links.values()]

    def links_to(self, peer: Process) -> list[SimulatedLink]:
        """Return the connections to a process."""
        return [link for link in self._all_links() if link.peer is peer]

    # ---------------------------------------------------------------- time

    def at(self, when: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Call `action` at that simulated time."""
        heappush(self._heap, (when, self._next_serial, action, arguments))
        self._next_serial += 1

    def later(self, seconds: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Call `action` after that many simulated seconds."""
        self.at(self.now + seconds, action, *arguments)

    def run_for(self, seconds: float) -> None:
        """Advance the simulation by that many seconds."""
        end = self.now + seconds
        heap = self._heap
        while heap and heap[0][_WHEN] <= end:
            self.now, _serial, action, arguments = heappop(heap)
            self.steps += 1
            action(*arguments)
        self.now = end

    # ---------------------------------------------------------------- what happened

    def say(self, index: int, text: str) -> None:
        """Add a line about node `index`, or with -1 about the network, to the trace, if any."""
        if self.trace is not None:
            self.trace.append(f"{self.now:10.4f} {'net' if index < 0 else index:>3} {text}")

    def add_to_digest(self, receiver: Process, frame: bytes) -> None:
        self._hash.update(_WHERE_AND_WHEN.pack(receiver.index, self.now) + frame)

    @property
    def digest(self) -> str:
        """Return a hash of all frames that arrived, with place and time: the same for each run."""
        return self._hash.hexdigest()


def _group(nodes: Group) -> set[int]:
    return {nodes} if isinstance(nodes, int) else set(nodes)


class Network:
    """The network between hosts, which are numbered like the nodes."""

    def __init__(self, rng: Random, weather: Weather) -> None:
        self._rng = rng
        self.weather = weather
        self.cuts: dict[tuple[int, int], CutMode] = {}  # (from, to)

    def passes(self, a: int, b: int) -> bool:
        """Whether frames and dials get from host `a` to host `b`."""
        return (a, b) not in self.cuts

    def connects(self, a: int, b: int) -> bool:
        """Whether frames and dials get through in both directions."""
        return self.passes(a, b) and self.passes(b, a)

    def in_touch(self, a: Process, b: Process) -> bool:
        """Whether two processes have links to each other, and no cut separates them."""
        linked = a.engine.link_of(b.node) and b.engine.link_of(a.node)
        return bool(linked) and self.connects(a.index, b.index)

    def rejects(self, a: int, b: int) -> bool:
        """Whether a dial from `a` to `b` is refused at once."""
        return self.cuts.get((a, b)) is CutMode.REJECT

    def hops(self, a: int, hosts: Iterable[int]) -> dict[int, int]:
        """Return the hop count from `a` to each reachable host, using only two-way links."""
        distances = {a: 0}
        frontier = [a]  # of a breadth-first search
        unreached = sorted(set(hosts) - {a})
        while frontier:
            links = [(x, y) for x in frontier for y in unreached if self.connects(x, y)]
            for x, y in links:
                distances.setdefault(y, distances[x] + 1)
            frontier = [y for y in unreached if y in distances]
            unreached = [y for y in unreached if y not in distances]
        return distances

    def cut(self, pairs: Iterable[tuple[int, int]], mode: CutMode) -> list[tuple[int, int]]:
        """Cut these directions, and return those that were not cut before."""
        new = [(a, b) for a, b in pairs if (a, b) not in self.cuts and a != b]
        for pair in new:
            self.cuts[pair] = mode
        return new

    def heal(self, pairs: Iterable[tuple[int, int]] | None = None) -> None:
        """Restore these directions, or all."""
        if pairs is None:
            pairs = list(self.cuts)
        for pair in pairs:
            self.cuts.pop(pair, None)

    def calm(self) -> None:
        """Stop loss, duplication and reordering; keep the delays."""
        self.weather = replace(self.weather, loss=0.0, duplicate=0.0, shuffle=0.0)

    def arrivals(self, link: SimulatedLink, to: int, now: float) -> list[float]:
        """Return the arrival times of a frame sent now: none if lost, two if duplicated."""
        if not self.passes(link.owner.index, to):
            return []
        weather = self.weather
        rng = self._rng
        if weather.loss and rng.random() < weather.loss:
            return []
        at = now + weather.delay_s + weather.jitter_s * rng.random()
        if weather.shuffle and rng.random() < weather.shuffle:
            return [at + 20 * weather.delay_s + 0.5 * rng.random()]  # later frames overtake it
        # TCP keeps the order of a connection.
        at = link.last_arrival = max(at, link.last_arrival)
        if weather.duplicate and rng.random() < weather.duplicate:
            return [at, at + 0.3 * rng.random()]
        return [at]
