"""`World`: a simulated cluster in one thread, with the real engine and codec.

It starts and stops processes, and makes the calls of an application for them. It builds on:

    Medium    the base class: the clock, the network, and `say`, which adds a line to the trace
    Process   one run of a node. `slots[i]` is the newest of node `i`, and `processes` has all
    Checks    the invariants. They learn of each operation first, to know which effects are due

`process.feed(function)` calls the function with the engine's writer, which changes memberships, and
then performs the effects. After any other call to the engine, `process.perform()` does that.
`join` and `leave` return the writer's result: 1 if a member was added or removed, and otherwise 0.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, ClassVar, Final

from crdtpubsub._crdt.delta import PATTERN, Traits
from crdtpubsub._crdt.intervals import EMPTY, Ranges, union
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._protocol.waits.lasting import LastingCall
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub._protocol.wire.payload import pack
from crdtpubsub.config import Config
from crdtpubsub.names import DECLARATION, DEFAULT_SCOPE, NodeId
from crdtpubsub.sim.checks import Checks
from crdtpubsub.sim.faults import CALM, Weather
from crdtpubsub.sim.medium import Medium
from crdtpubsub.sim.process import Process

_FIXED_SEEDS: Final = 2  # nodes 0 and 1 are seeds of every node
_RUNNING_SEEDS_MAX: Final = 16  # a new node also gets this many running nodes as seeds
_IDLE_WINDOW_S: Final = 2.0  # `run_until_idle` measures the traffic for this long at a time
_IDLE_MARGIN: Final = 1.3  # traffic up to this multiple of the expected rate counts as idle

_ALWAYS_LISTED: Final = (
    # Of a node. The simulator cannot import the runtime, which has the list of all its counters.
    "gaps_signalled",
    "picked_again",
    "requests",
    # Of the simulator's own workloads, faults and checks.
    "asked_again",
    "asked_gone",
    "batched",
    "drained",
    "gap_shared",
    "gap_told",
    "left_before_arrival",
    "refusal_hidden_by_a_join",
    "scope_closed_unheard",
    "suspect_passed",
)
"""The counters that `World.counters` returns even while they are 0."""


class Sent(tuple[int, int, int]):
    """The result of `World.publish`: `(nodes reached, nodes without a link, local members)`."""

    __slots__ = ()


class World(Medium):
    """A simulated cluster. Its nodes are numbered from 0, and a run is deterministic for its seed.

    `now` is the simulated time in seconds. It advances only in the methods named `run_...`.
    """

    checked_by: ClassVar[type[Checks]] = Checks
    checks: Checks

    def __init__(
        self,
        seed: int,
        nodes: int = 5,
        loss: float = 0.0,
        *,
        weather: Weather | None = None,
        config: Config | None = None,
        trace: bool = False,
        settle: bool = False,
    ) -> None:
        """Start the nodes.

        Args:
            seed: the random seed.
            nodes: the number of nodes.
            loss: the fraction of frames that is lost.
            weather: the network conditions, instead of `loss`.
            config: the settings of the nodes.
            trace: whether to keep a line for each event.
            settle: whether to run until all nodes know each other.
        """
        if weather is None:
            weather = Weather(loss=loss) if loss else CALM
        super().__init__(seed, weather, trace=trace)
        self.checks = self.checked_by(self)
        self.config = config or Config()
        # The simulator's own counters, which show how often a run reaches each rare situation.
        self.rare: Counter[str] = Counter()
        self.intruders: dict[int, Process] = {}  # by the node whose endpoint they have taken
        self.on_end: list[Callable[[Process], object]] = []  # called when a process has ended
        self._ports: list[int] = []  # by node number
        for _ in range(nodes):
            self.add_node()
        if settle:
            self.run_until_quiet()

    # ---------------------------------------------------------------- nodes

    def add_node(self, name: str | None = None) -> int:
        """Start another node, and return its number."""
        self._ports.append(7400)
        self.slots.append(self._start(len(self.slots), name))
        return len(self.slots) - 1

    def _start(self, index: int, name: str | None = None) -> Process:
        node = NodeId(f"{self.rng.getrandbits(128):032x}")
        process = self._create(
            index,
            node,
            endpoint=self._endpoint(index),
            seeds=self._seeds(),
            config=self.config,
            rng=Random(self.rng.getrandbits(64)),
            name=name or f"node-{index}",
        )
        self.processes.append(process)
        self.listening[process.endpoint] = process
        self.vanished.discard(index)
        self.say(index, f"starts as {node[:6]}")
        self.checks.started(process)
        process.perform()
        return process

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        return Process(self, index, node, **options)

    def _seeds(self) -> tuple[str, ...]:
        """Return the first nodes, even dead ones, and running nodes, as a name service would.

        One seed is not enough: the new node would stay alone if its link to that seed stays cut.
        """
        first = [self._endpoint(s) for s in range(min(_FIXED_SEEDS, len(self._ports)))]
        running = [process.endpoint for process in self.running()[:_RUNNING_SEEDS_MAX]]
        return tuple(dict.fromkeys(first + running))

    def _endpoint(self, index: int) -> str:
        return f"tcp://10.0.{index // 250}.{index % 250 + 1}:{self._ports[index]}"

    def crash(self, i: int) -> None:
        """Kill the process of node `i`. Its host refuses connections from then on."""
        process = self._stop(i, "crashes")
        for link in self.links_to(process):
            self.break_link(link, refused=True)

    def vanish(self, i: int) -> None:
        """Remove the host of node `i`: it no longer answers at all."""
        self._stop(i, "vanishes")
        self.vanished.add(i)

    def goodbye(self, i: int) -> None:
        """End node `i` at once. It notifies its peers, but does not hand its jobs over."""
        process = self.slots[i]
        if process.running and not process.paused:
            process.engine.say_goodbye(process.clock())
            process.perform()
        self.crash(i)

    def close_node(self, i: int, first: Iterable[float] = ()) -> None:
        """Begin to close node `i`: it runs the steps `first`, hands its jobs over, and ends."""
        process = self.slots[i]
        process.closing_since = self.now
        self.say(i, "closes")

        def steps() -> Steps:
            yield from first
            yield from process.close_steps()
            self.later(0.0, end)

        def end() -> None:
            if process.running:
                self.goodbye(i)

        process.call(steps())

    def restart(self, i: int, *, new_port: bool = False) -> None:
        """Start node `i` again as a new process, on the same endpoint or on a new port."""
        if self.slots[i].running:
            self.crash(i)
        if new_port:
            self._ports[i] += 1
        self.slots[i] = self._start(i)

    def _stop(self, i: int, how: str) -> Process:
        process = self.slots[i]
        assert process.running, f"node {i} does not run"
        self.expel(i)
        self.say(i, how)
        if self.listening.get(process.endpoint) is process:
            del self.listening[process.endpoint]
        self._end(process)
        return process

    def _end(self, process: Process) -> None:
        process.running = False
        for link in process.links.values():
            link.closed = True  # frames in flight still arrive
        self.checks.gone(process)
        for observer in self.on_end:
            observer(process)

    def intrude(self, i: int) -> None:
        """Start another process at the endpoint of node `i`, which keeps running unreachably."""
        self.expel(i)
        victim = self.slots[i]
        self.intruders[i] = self._start(i, f"intruder-{i}")
        for link in self.links_to(victim):
            self.break_link(link, refused=False)

    def expel(self, i: int) -> None:
        """Stop the other process at the endpoint of node `i`, if any; the node listens again."""
        intruder = self.intruders.pop(i, None)
        if intruder is None:
            return
        self.say(i, f"expels {intruder.node[:6]}")
        if self.listening.get(intruder.endpoint) is intruder:
            self.listening[intruder.endpoint] = self.slots[i]
        self._end(intruder)
        for link in self.links_to(intruder):
            self.break_link(link, refused=False)

    def gap_shared(self, life: NodeId) -> bool:
        """Return whether the running nodes lack some joins of that node, but know later ones."""
        # `life` is the node id of one process. A gap is *shared* if a join of that process has
        # reached no other running node, although an earlier and a later one have.
        sets = [p.engine.member_set(DEFAULT_SCOPE) for p in self.running() if p.node != life]
        seen: Ranges = EMPTY
        for members in sets:
            seen = union(seen, members.seen(life))
        # Each range in `seen` takes two items, so a longer tuple has a gap between two ranges.
        return len(seen) > 2

    def pause(self, i: int, *, clock_stands: bool = False) -> None:
        """Stop the process of node `i`, as SIGSTOP does; with `clock_stands`, its clock, too."""
        self.say(i, "pauses")
        self.slots[i].paused = True
        self.slots[i].slept_at = self.now if clock_stands else None

    def resume(self, i: int, *, frames_first: bool = True) -> None:
        """Continue the process of node `i` after `pause`."""
        process = self.slots[i]
        if process.running and process.paused:
            self.say(i, "resumes")
            if process.slept_at is not None:  # its clock has stood still since then
                process.clock_behind += self.now - process.slept_at
            # With `frames_first`, it reads the frames that have arrived before its timers fire.
            process.resume(frames_first=frames_first)

    # ---------------------------------------------------------------- what applications do

    def _caller(self, i: int) -> Process:
        """Return the process of node `i` as a call finds it: with its pipe merged."""
        self.slots[i].merge_pipe()
        return self.slots[i]

    def join(
        self,
        i: int,
        channel: str,
        client: str | None = None,
        *,
        meta: object = None,
        group: str = "",
        visible: bool = True,
        is_pattern: bool = False,
        scope: str = DEFAULT_SCOPE,
    ) -> int:
        """Add a client of node `i` to a channel, or update its metadata.

        `meta` is packed as on a node, except that `bytes` count as packed already. With
        `is_pattern`, the client subscribes to `channel` as a pattern, and is not visible. A member
        that is not visible has no metadata.
        """
        client = f"client-{i}" if client is None else client
        process = self._caller(i)
        traits = PATTERN if is_pattern else Traits(visible=visible)
        if not traits.visible:
            packed = None
        elif meta is None or isinstance(meta, bytes):
            packed = meta
        else:
            packed = pack(meta, process.config.meta_bytes_max, "metadata")
        with self.checks.joining(process, scope, channel, client):
            return process.feed(
                lambda writer: writer.join(scope, channel, client, group, packed, traits=traits)
            )

    def update(self, i: int, channel: str, client: str, meta: object) -> int:
        """Replace the metadata of a client of node `i`, as `join` does. None clears it."""
        return self.join(i, channel, client, meta=b"" if meta is None else meta)

    def leave(
        self, i: int, channel: str, client: str | None = None, *, scope: str = DEFAULT_SCOPE
    ) -> int:
        """Remove a client of node `i` from a channel, as its own `leave` does."""
        client = f"client-{i}" if client is None else client
        process = self._caller(i)
        self.checks.leaving(process, scope, channel, client)
        return process.feed(lambda writer: writer.leave(scope, channel, client))

    def remove(
        self, i: int, channel: str, owner: NodeId, client: str, *, scope: str = DEFAULT_SCOPE
    ) -> int:
        """Remove a member of any node through node `i`, without waiting for earlier messages."""
        process = self._caller(i)
        self.checks.removing(process, scope, channel, owner, client)
        return process.remove(scope, [(owner, channel, client)], can_wait=False)

    def add_channel(
        self, i: int, channel: str, *, scope: str = DEFAULT_SCOPE, outlives_node: bool = False
    ) -> int:
        """Add a channel on node `i`. With `outlives_node`, a new node first waits for its peers."""
        process = self._caller(i)
        if outlives_node:
            call = process.call(LastingCall(process.dispatcher, scope, channel).add_and_wait())
            if call.error is not None:
                raise call.error
            return 0
        with self.checks.joining(process, scope, channel, DECLARATION):
            return process.feed(lambda writer: writer.join(scope, channel, DECLARATION))

    def del_channel(self, i: int, channel: str, *, scope: str = DEFAULT_SCOPE) -> int:
        """Delete a channel on node `i`, with all members that this node knows, as by `remove`."""
        process = self._caller(i)
        self.checks.deleting(process, scope, channel)
        return process.remove(scope, channel, can_wait=False)

    def open_scope(self, i: int, scope: str, *, sharded: bool = False) -> None:
        """Open a scope on node `i`."""
        process = self.slots[i]

        def open_with_checks(writer: LocalWriter) -> None:  # `feed` may run other steps first
            if not sharded:  # sharded scopes have their own checks in `sim/shards.py`
                self.checks.opening(process, scope)
            # None accepts an open scope in either mode, while False would reject a sharded one.
            writer.open_scope(scope, sharded=sharded or None)

        process.feed(open_with_checks)

    def close_scope(self, i: int, scope: str) -> None:
        """Close a scope on node `i`."""
        process = self.slots[i]

        def close_with_checks(writer: LocalWriter) -> None:
            self.checks.closing(process, scope)
            writer.close_scope(scope)

        process.feed(close_with_checks)

    def publish(self, i: int, channel: str, payload: bytes, *, scope: str = DEFAULT_SCOPE) -> Sent:
        """Publish on node `i`; return the numbers that a receipt would have."""
        process = self._caller(i)
        process.publish(Outgoing(scope, channel, payload))
        route = process.engine.route(scope, channel)
        return Sent((len(route.links), len(route.unlinked), len(route.clients)))

    def ask(
        self, i: int, channel: str, payload: bytes, *, confirm_s: float, scope: str = DEFAULT_SCOPE
    ) -> tuple[int, tuple[NodeId, ...]]:
        """Publish on node `i` with `confirm_s`; return a counter, and the nodes that must answer.

        Their answers are in `slots[i].settled[counter]`.
        """
        process = self._caller(i)
        ticket = process.confirm(Outgoing(scope, channel, payload), confirm_s)
        # The nodes with members outside queue groups: `waiting` has those that have yet to answer,
        # and `ungrouped` those whose outcome is known already.
        asked = {*ticket.waiting, *ticket.ungrouped} - {process.node}
        counter = len(process.tickets)  # a process numbers its confirmed messages from 1
        return counter, tuple(sorted(asked))

    def received(self, i: int, client: str | None = None) -> list[tuple[str, bytes]]:
        """Return the messages that a client of node `i` has received, as `(channel, payload)`.

        The list is in order of arrival, and covers all scopes since the node's last start.
        """
        client = f"client-{i}" if client is None else client
        return [
            (channel, payload)
            for receiver, channel, payload in self.slots[i].delivered
            if receiver == client
        ]

    def members(
        self, i: int, channel: str, *, scope: str = DEFAULT_SCOPE, include_down: bool = False
    ) -> frozenset[str]:
        """Return the members that node `i` sees, as `client@number` of the client's node."""
        found = self._caller(i).engine.members(scope, channel, include_down=include_down)
        return frozenset(f"{client}@{self.number(owner)}" for owner, client, *_ in found)

    def channels(self, i: int, *, scope: str = DEFAULT_SCOPE) -> tuple[str, ...]:
        """Return the channels that node `i` lists, sorted."""
        return tuple(sorted(self._caller(i).engine.names(scope)))

    def views(self, channel: str, *, scope: str = DEFAULT_SCOPE) -> set[frozenset[str]]:
        """Return the different lists of members that running nodes see; one if they all agree."""
        return {self.members(p.index, channel, scope=scope) for p in self.running()}

    def states(self, i: int) -> dict[int, str]:
        """Return the states of the other nodes as node `i` sees them, by their numbers."""
        newest = {p.node for p in self.slots}
        return {
            self.number(peer.node): str(peer.state)
            for peer in self.slots[i].engine.peers()
            if peer.node in newest
        }

    def exits(self, channel: str) -> list[str]:
        """Return all exits from a channel so far, as `client@number`, sorted."""
        return sorted(
            f"{e.client}@{p.index}" for p in self.processes for e in p.exits if e.channel == channel
        )

    def number(self, node: NodeId) -> int:
        """Return the number of the node that has or had this node id."""
        return self.checks.index_of[node]

    # ---------------------------------------------------------------- time

    def run_until(self, holds: Callable[[], bool], *, within: float, what: str = "") -> float:
        """Run until `holds()` is true, and return the seconds that it took.

        Raises:
            Violation: it is still false after `within` simulated seconds.
        """
        start = self.now
        while not holds():
            if self.now - start >= within:
                self.checks.fail(f"not within {within} s: {what or holds.__name__}")
            self.run_for(0.25)
        return self.now - start

    def run_until_quiet(self, within: float = 120.0) -> float:
        """Run until all running nodes see the members that they should see.

        Raises:
            Violation: some nodes still see others after `within` simulated seconds.
        """
        start = self.now
        while (difference := self.checks.unequal()) is not None:
            if self.now - start >= within:
                self.checks.fail(f"no convergence within {within} s: {difference}")
            self.run_for(0.25)
        return self.now - start

    def run_until_idle(self, within: float = 15.0) -> float:
        """Run until traffic is back at the idle level, and all member lists are correct.

        Raises:
            Violation: that is not the case after `within` simulated seconds.
        """
        start = self.now
        wrong = None
        while self.now - start < within:
            sent_before = self._records_sent()
            window_start = self.now
            self.run_for(_IDLE_WINDOW_S)
            rate = (self._records_sent() - sent_before) / _IDLE_WINDOW_S
            idle = self._idle_rate()
            wrong = self.checks.unequal()
            if rate > _IDLE_MARGIN * idle:
                wrong = f"{rate:.0f} records a second, where {idle:.0f} are normal"
            if wrong is None:
                return window_start - start
        return self.checks.fail(f"not idle within {within} s: {wrong}")

    def _records_sent(self) -> int:
        return sum(sum(process.sent.values()) for process in self.processes)

    def _idle_rate(self) -> float:
        """Return the records a second of idle nodes: probes, acks, and gossip for each scope."""
        config = self.config
        running = self.running()
        scopes = sum(len(process.engine.info.scopes) for process in running)
        rate = 2 * len(running) / config.probe_interval_s + scopes / config.gossip_interval_s
        if self.network.cuts:  # the other nodes relay the probes that cannot cross a cut
            return rate * len(running)
        return rate

    def counters(self) -> dict[str, int]:
        """Return the counters of rare code paths, summed over all processes."""
        total = Counter(dict.fromkeys(_ALWAYS_LISTED, 0))
        total.update(self.rare)
        for process in self.processes:
            total.update(process.engine.counters)
            total["resent"] += process.publications.resent
        return dict(sorted(total.items()))
