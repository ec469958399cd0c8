"""A subscriber on every node, and the check that each message arrives or `on_gap` is called.

A publisher *owes* a message to each subscriber that it has learned of. If an owed message is lost,
the subscriber must get a gap after it was published, and before the next message of that publisher:

    owed to a subscriber   1, 2, 3
    correct                1, gap, 3
    wrong                  1, 3, gap

The subscriber's `Process` records what happens: `delivered` lists the messages. For each call of
`on_gap`, `gap_times` has its time, and `gaps_at` the number of messages delivered before it.
"""

from bisect import bisect_left
from dataclasses import dataclass
from random import Random
from typing import Final

from crdtpubsub._crdt.intervals import contains
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

SCOPE: Final = "listeners"
CHANNEL: Final = "feed"
_CLIENT: Final = "listener"


@dataclass(frozen=True, slots=True)
class _OwedMessage:
    payload: bytes
    at: float  # when it was published
    confirmed: bool  # published with `confirm`, so it may arrive after later messages


class Listeners:
    """Publishes to subscribers that never leave, in a scope that is full, sharded or mixed."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = Random(seed + 0x115)  # any offset gives other numbers than the world draws
        self._sharded_share = self._rng.choice((0.0, 0.0, 0.5, 1.0))
        self._count = 0  # numbers the payloads, so that each is unique
        self._joined: dict[NodeId, int] = {}  # the sequence number of each node's subscriber
        self._known: dict[NodeId, set[NodeId]] = {}  # subscribers that a publisher has learned of
        # By publisher and subscriber.
        self._owed: dict[tuple[Process, Process], list[_OwedMessage]] = {}

    def subscribe(self, process: Process, *, promised: bool = False) -> None:
        """Subscribe on a node.

        With `promised`, the node owes its messages to all existing subscribers at once, even before
        it has learned of them.
        """
        sharded = self._rng.random() < self._sharded_share
        self._known[process.node] = {*self._joined} if promised else set()
        # `feed` runs a membership change in the process.
        process.feed(lambda writer: writer.open_scope(SCOPE, sharded=sharded))
        process.feed(lambda writer: writer.join(SCOPE, CHANNEL, _CLIENT))
        members = process.engine.member_set(SCOPE)
        self._joined[process.node] = members.clients(process.node, CHANNEL)[_CLIENT]

    def operate(self) -> None:
        """Subscribe on the new nodes, and sometimes publish."""
        active = [process for process in self._world.running() if not process.paused]
        for process in active:
            if process.node not in self._joined:
                self.subscribe(process)
        if active and self._rng.random() < 0.4:
            process = self._rng.choice(active)
            roll = self._rng.random()
            if roll < 0.1:
                self._confirm(process)
            else:
                count = 1 if roll < 0.7 else 4
                size_bytes = 400 if roll > 0.95 else 0
                self.publish(process, count, size_bytes)

    def publish(self, process: Process, count: int = 1, size_bytes: int = 0) -> None:
        payloads = [self._owe(process, size_bytes, confirmed=False) for _ in range(count)]
        process.publish(*[Outgoing(SCOPE, CHANNEL, payload) for payload in payloads])

    def _confirm(self, process: Process) -> None:
        payload = self._owe(process, 0, confirmed=True)
        try:
            self._world.ask(process.index, CHANNEL, payload, confirm_s=0.5, scope=SCOPE)
        except QueueFullError:  # nothing was sent
            for owed in self._owed.values():
                owed[:] = [x for x in owed if x.payload != payload]

    def _owe(self, publisher: Process, size_bytes: int, *, confirmed: bool) -> bytes:
        """Return a new payload, and record it as owed to each subscriber that is known by now."""
        self._count += 1
        payload = (b"feed %d" % self._count).ljust(size_bytes)
        owed = _OwedMessage(payload, self._world.now, confirmed)
        known = self._known[publisher.node]
        for other in self._world.running():
            if other is not publisher and self._has_learned(publisher, other.node):
                known.add(other.node)
            if other.node in known:
                self._owed.setdefault((publisher, other), []).append(owed)
        return owed.payload

    def _has_learned(self, publisher: Process, owner: NodeId) -> bool:
        """Return whether `publisher` has seen the join of the subscriber on node `owner`."""
        if (seq := self._joined.get(owner)) is None:
            return False
        state = publisher.engine.sharded_state(SCOPE)
        if state is not None and owner in state.interests.peers:
            # Both nodes are sharded, so the publisher stores only the owner's marks. Their version
            # is the sequence number of the owner's next join, so they cover all lower numbers.
            return state.interests.peers[owner].version > seq
        return contains(publisher.engine.member_set(SCOPE).seen(owner), seq)

    # ---------------------------------------------------------------- what must hold

    def last_round(self) -> None:
        """Publish once more, since a subscriber may notice a loss only then, and check all."""
        for process in self._world.running():
            if process.node in self._joined:
                self.publish(process)
        self._world.run_for(2.0)
        self.check()

    def check(self) -> None:
        for (publisher, subscriber), owed in self._owed.items():
            self._check(publisher, subscriber, owed)

    def _check(self, publisher: Process, subscriber: Process, owed: list[_OwedMessage]) -> None:
        pair = f"node {subscriber.index}, of node {publisher.index}"
        # A position is an index in `subscriber.delivered`.
        positions = {payload: n for n, (_, _, payload) in enumerate(subscriber.delivered)}
        arrived = [positions[x.payload] for x in owed if not x.confirmed and x.payload in positions]
        if arrived != sorted(arrived):
            self._world.checks.fail(f"{pair}: messages arrived out of order")
        both_run = publisher.running and subscriber.running
        in_touch = both_run and self._world.network.in_touch(publisher, subscriber)
        # The gap for the last messages is due by the end, but only if the two are still connected.
        # Otherwise the subscriber cannot notice that loss, and None means that no gap is due.
        end = len(subscriber.delivered) if in_touch else None
        next_arrival = end  # the position of the next unconfirmed message that arrived
        for message in reversed(owed):
            if message.payload in positions:
                if not message.confirmed:
                    next_arrival = positions[message.payload]
                continue
            gap_due_by = end if message.confirmed else next_arrival
            if gap_due_by is None:
                continue
            self._world.rare["gap_told"] += 1  # counts how often simulations get this far
            first_gap = bisect_left(subscriber.gap_times, message.at)  # since it was published
            has_no_gap = first_gap == len(subscriber.gaps_at)
            if has_no_gap or subscriber.gaps_at[first_gap] > gap_due_by:
                name = message.payload.decode().strip()
                self._world.checks.fail(f"{pair}: {name} is lost, and on_gap was not called")
