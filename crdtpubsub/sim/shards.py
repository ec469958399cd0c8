"""A random workload in a sharded scope, with its checks.

Some nodes store all members, the others only marks. The checks take each owner's own state as the
truth. The workload has its own random generator, so that it does not shift the random choices of
the main script.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from operator import methodcaller
from random import Random
from typing import TYPE_CHECKING, Final

from crdtpubsub.crdt.delta import PATTERN
from crdtpubsub.crdt.marks import PATTERNS, mark_of
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.sharding.state import ShardedState
from crdtpubsub.names import NodeId

if TYPE_CHECKING:
    from crdtpubsub.sim.process import Process
    from crdtpubsub.sim.world import World


SHARDED: Final = "sharded"
"""The name of the scope."""

_CHANNELS: Final = tuple(f"room {number}" for number in range(5))
_CLIENTS: Final = ("ann", "bob", "cid")
_SETTLED_S: Final = 30.0
"""Followers ask again after 20 s, if something was lost."""


def sharded_state(process: Process) -> ShardedState | None:
    """Return the node's state of the scope `SHARDED`, or None unless it is open and sharded."""
    found = process.engine.replication.sharded.values()
    return next((state for state in found if state.scope == SHARDED), None)


def _stale_table(publisher: Process, owner: Process) -> bool:
    """Return whether the publisher refers to an answer table that the owner has dropped.

    The owner then discards the next confirmed publication as a possible duplicate (seed 1030).
    """
    used = publisher.engine.confirmed_sender._owners.get(owner.node)  # noqa: SLF001  (the oracle)
    kept = owner.engine.confirmed_receiver._tables.get(publisher.node)  # noqa: SLF001
    return used is not None and used.table != 0 and (kept is None or kept.id != used.table)


@dataclass(slots=True)
class _Asked:
    """A confirmed publication."""

    asker: Process
    payload: bytes
    counter: int


class Shards:
    """The sharded scope workload of one simulation."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = Random(f"shards {seed}")
        self._full = self._rng.choice((0.0, 0.0, 0.4))
        self._payload_count = 0
        self._asked: list[_Asked] = []

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        rng = self._rng
        active = [process for process in self._world.running() if not process.paused]
        if not active or rng.random() < 0.4:
            return
        process = rng.choice(active)
        if SHARDED not in process.engine.scopes():
            self._open(process)
        channel, client = rng.choice(_CHANNELS), rng.choice(_CLIENTS)
        roll = rng.random()
        if roll < 0.35:
            meta = rng.randbytes(2) if rng.random() < 0.2 else None
            if meta is not None and meta[0] < 40:
                channel, client, meta = "room*", "all", PATTERN
            process.feed(lambda writer: writer.join(SHARDED, channel, client, meta=meta))
        elif roll < 0.6:
            if rng.random() < 0.1:
                channel, client = "room*", "all"
            process.feed(lambda writer: writer.leave(SHARDED, channel, client))
        elif roll < 0.66:
            process.feed(lambda writer: writer.follow(SHARDED, channel))
        elif roll < 0.7:
            self._remove(process, channel)
        elif roll < 0.71:
            process.feed(lambda writer: writer.close_scope(SHARDED))
        elif roll < 0.9:
            self._publish(process, channel)
        else:
            self._ask(process, channel, rng.choice((0.3, 3.0)))

    def _open(self, process: Process) -> None:
        sharded = self._rng.random() >= self._full
        process.feed(lambda writer: writer.open_scope(SHARDED, sharded=sharded))

    def _remove(self, process: Process, channel: str) -> None:
        """End all memberships of that channel that this node knows."""
        members = process.engine.member_set(SHARDED)
        elsewhere = [
            (owner, tuple(x for seq in sorted(clients.values()) for x in (seq, seq + 1)))
            for owner, clients in members.by_owner(channel).items()
            if not members.holds(owner) and len(clients) == 1
        ]
        process.feed(lambda writer: writer.delete_channel(SHARDED, channel))
        process.feed(lambda writer: writer.ask_to_remove(SHARDED, elsewhere))

    def _payload(self) -> bytes:
        self._payload_count += 1
        return b"sharded %d" % self._payload_count

    def _publish(self, process: Process, channel: str) -> bytes:
        payload = self._payload()
        self._check_route(process, channel)
        self._world.publish(process.index, channel, payload, scope=SHARDED)
        return payload

    def _ask(self, process: Process, channel: str, wait_s: float) -> bytes:
        payload = self._payload()
        self._check_route(process, channel)
        counter, owners = self._world.ask(
            process.index, channel, payload, confirm_s=wait_s, scope=SHARDED
        )
        if owners:
            self._asked.append(_Asked(process, payload, counter))
        return payload

    # ---------------------------------------------------------------- what must hold

    def _check_route(self, process: Process, channel: str) -> None:
        """Check that the route includes each peer with members, unless its mark is in flight."""
        state = sharded_state(process)
        if state is None:
            return
        route = process.engine.route(SHARDED, channel)
        reached = {owner for owner, _ in route.links}
        for other in self._world.running():
            if other is process or process.engine.link_of(other.node) is None:
                continue
            if not process.engine.is_visible(other.node) or other.node in reached:
                continue
            if other.node in state.interests.unknown or other.node in state.unsynced.peers:
                self._fail(process, f"sends nothing to {other.index}, whose marks are unknown")
            theirs, known = sharded_state(other), state.interests.peers.get(other.node)
            if theirs is None or known is None or known.version != theirs.marks.version:
                continue
            subscribed = other.node in theirs.members.subscribers(channel)
            if subscribed and other.node in state.interests.owners(PATTERNS):
                self._fail(process, f"knows of patterns of {other.index}, and skips it")
            if theirs.marks.kinds(channel):
                self._fail(process, f"knows the marks of {other.index}, and skips it")

    def _fail(self, process: Process, what: str) -> None:
        self._world.checks.fail(f"sharded scope: node {process.index} {what}")

    def _linked(self, a: Process, b: Process) -> bool:
        passes = self._world.network.passes
        return (
            a is not b
            and a.engine.link_of(b.node) is not None
            and b.engine.link_of(a.node) is not None
            and passes(a.index, b.index)
            and passes(b.index, a.index)
        )

    def _unequal(self) -> str | None:
        """Describe the first disagreement between two linked nodes, or return None."""
        running = self._world.running()
        for process in running:
            state = sharded_state(process)
            for other in running:
                if not self._linked(process, other):
                    continue
                if (wrong := self._wrong(process, state, other)) is not None:
                    return f"node {process.index} about {other.index}: {wrong}"
        return None

    def _wrong(self, process: Process, state: ShardedState | None, other: Process) -> str | None:
        theirs, members = sharded_state(other), process.engine.member_set(SHARDED)
        own = other.engine.member_set(SHARDED)
        if state is None or theirs is None:  # one of them is a full node
            same = members.sum(other.node) == own.sum(other.node)
            return None if same else "holds other members"
        known = state.interests.peers.get(other.node)
        if known is None or not known.version:
            return "knows no marks"
        if (known.version, known.count) != (theirs.marks.version, len(theirs.marks)):
            return f"knows marks {known.version}, there are {theirs.marks.version}"
        for channel in _CHANNELS:
            marked = other.node in state.interests.owners(mark_of(channel))
            if marked != bool(theirs.marks.kinds(channel) & 1):
                return f"{channel} is marked: {marked}"
            if channel in state.follows and members.clients(other.node, channel) != own.clients(
                other.node, channel
            ):
                return f"follows {channel}, and sees others there"
        return None

    # ---------------------------------------------------------------- when the faults stopped

    def last_round(self) -> None:
        """Check after convergence that marks and followers are current and messages arrive."""
        world, running = self._world, self._world.running()
        for process in running:
            if SHARDED not in process.engine.scopes():
                self._open(process)
            process.feed(methodcaller("follow", SHARDED, self._rng.choice(_CHANNELS)))
        start = world.now
        while (unequal := self._unequal()) is not None:
            if world.now - start >= _SETTLED_S:
                world.checks.fail(f"sharded scope after {_SETTLED_S} s: {unequal}")
            world.run_for(0.25)
        for process in running:
            process.engine.member_set(SHARDED).check()
        forgotten = {(a.node, b.node) for a in running for b in running if _stale_table(a, b)}
        plain: list[tuple[Process, str, bytes]] = []
        confirmed: list[tuple[Process, str, bytes]] = []
        for process in running:
            channel = self._rng.choice(_CHANNELS)
            plain.append((process, channel, self._publish(process, channel)))
            confirmed.append((process, channel, self._ask(process, channel, 3.0)))
        world.run_for(4.0)
        for process, channel, payload in plain + confirmed:
            for other in running:
                if (process.node, other.node) in forgotten and self._unknown(payload, other):
                    continue
                if self._linked(process, other):
                    self._check_delivery(process, other, channel, payload)
        for process, channel, payload in plain:
            self._check_delivery(process, process, channel, payload)
        self._judge()

    def _unknown(self, payload: bytes, owner: Process) -> bool:
        """Return whether this is a confirmed publication whose outcome at `owner` is UNKNOWN."""
        return any(
            sent.asker.settled[sent.counter].get(owner.node) == (Outcome.UNKNOWN, 0)
            for sent in self._asked
            if sent.payload == payload
        )

    def _check_delivery(
        self, process: Process, other: Process, channel: str, payload: bytes
    ) -> None:
        members = other.engine.member_set(SHARDED)
        subscribed = members.subscribers(channel).get(other.node, set())
        clients = subscribed.union(members.clients(other.node, channel))
        got = [client for client, _, data in other.delivered if data == payload]
        if sorted(got) != sorted(clients):
            what = f"said {payload!r} to {[*clients]} on {other.index}, and {got} got it"
            self._fail(process, what)

    def _judge(self) -> None:
        """Check that no client received a message twice, and that each receipt is correct."""
        got = Counter[tuple[NodeId, bytes]]()
        for process in self._world.processes:
            each = Counter((client, data) for client, _, data in process.delivered)
            for (client, data), times in each.items():
                if data.startswith(b"sharded"):
                    got[process.node, data] += 1
                    if times > 1:
                        self._fail(process, f"gave {data!r} to {client} {times} times")
        for sent in self._asked:
            for owner, (outcome, clients) in sent.asker.settled[sent.counter].items():
                took = got[owner, sent.payload]
                if (outcome is Outcome.DELIVERED and took != clients) or (outcome.refused and took):
                    receipt = f"{outcome}, {clients} clients"
                    self._fail(
                        sent.asker, f"is told of {sent.payload!r}: {receipt}; {took} have it"
                    )
