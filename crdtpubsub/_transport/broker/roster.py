"""The nodes that are connected to the broker, and the links to them. No I/O, and no clock.

Each node subscribes to its *address*, a hash of its endpoint, and to `ALL`. Sorted by address, the
nodes form a ring. A *publication* is here any message to the broker. If it reaches no other node,
the broker says so, and `on_nobody` gets its *tag*: a local label, usually the target address.

The roster reports to the engine through `events`:

    Found     these nodes are connected; the engine dials them
    Absent    that node is not connected; the engine suspects it
    Unheard   the heartbeat of that node is overdue; the engine probes it

A node finds the others by a *roll*, a list of the nodes that are connected:

    A -> all   CALL(A)            after connecting. Each node reports A as `Found`, and dials it
    B -> A     ROLL(endpoints)    from the next few nodes of the ring. A reports these as `Found`

KNOCK serves two rare cases:

    A -> B     KNOCK(A)           A dials B, which is not in A's ring, as when A knows it only from
                                  gossip. B answers with a ROLL that names only itself
    B -> A     KNOCK(B, ms, ms)   precedes B's ROLL for a new A, if other nodes may be reconnecting.
                                  Just after an outage, A reports none as `Absent` for the first
                                  time. The second is the longest return time that B knows

Each node watches the next one in the ring:

    B -> C     CHECK(B)           regularly. If two checks find no subscriber, B reports C as
                                  `Absent`. If B's checks stop arriving, C reports B as `Unheard`
    B -> all   GONE(C)            each node then checks C itself

A node that is far from the broker announces its *return time*, for which the others wait longer
after an outage. It does so after connecting, when that time changes, and to each new caller:

    B -> all   CHECK(B, endpoint, ms)

A node is *in doubt* from the first publication that finds no subscriber at its address until a
second check decides. For example, in the ring A, B, C, the process of C ends:

    0.0 s   B's regular CHECK to C finds no subscriber. C is in doubt, and B checks A in its place
    0.3 s   B's second CHECK to C finds none either. B reports `Absent`, and sends GONE(C)
            A gets that, checks C once, and reports `Absent` too

A link is a table entry, and outlives the connection to the broker: the engine resends lost frames,
whereas renewing all links would repeat every handshake after a restart of the broker.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Sequence
from hashlib import blake2b
from math import inf
from typing import Final

from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership.liveness import DEFAULT_INTERVAL_S
from crdtpubsub._protocol.engine.membership.reconnect_times import ReconnectTimes
from crdtpubsub._transport.base import (
    Absent,
    BrokerEvent,
    BrokerState,
    Connected,
    Disconnected,
    Found,
    FrameIn,
    TransportEvent,
    Unheard,
    Writable,
    is_endpoint,
)
from crdtpubsub._transport.broker.lag import BrokerLag
from crdtpubsub.config import Config
from crdtpubsub.names import is_via

FRAME: Final = b"\xc5p"  # a frame of `_protocol/wire/`
SEALED: Final = b"\xc5S"  # any other kind, encrypted: see `seal.py`
CALL: Final = b"\xc5C"
ROLL: Final = b"\xc5R"
KNOCK: Final = b"\xc5K"
CHECK: Final = b"\xc5N"
GONE: Final = b"\xc5G"
KINDS: Final = (FRAME, SEALED, CALL, ROLL, KNOCK, CHECK, GONE)
"""The first two bytes of a message. Except in FRAME and SEALED, the fields follow as lines of text.
A later release may append fields to CALL, KNOCK and CHECK."""

ALL: Final = "all"
FIRST: Final = "first"
"""The tag of a CHECK to `ALL` that a starting node publishes before it subscribes. If that finds no
subscriber, the node is the first of its cluster."""
_AGAIN: Final = "again-"  # with an address: the tag of a second check
_UNUSED: Final = "unused"  # a tag that `on_nobody` ignores

CHECK_S: Final = 0.4
UNHEARD_S: Final = 0.5
"""The interval of checks, and how long a node waits for one before it reports `Unheard`. Both are
multiplied by `Roster.stretch`."""
CONFIRM_S: Final = 0.3
"""A node may lack its subscription for this long, as when it moves to another server."""
SETTLE_S: Final = 3.0
SETTLE_PER_NODE_S: Final = 0.05
"""After a reconnection, others may be reconnecting too. No node is `Absent` until the cluster has
*settled*, which takes this long."""
RETURN_CHANGE_S: Final = 0.25
"""A smaller change of this node's return time is not announced."""
CALL_MIN_S: Final = 0.25
CALL_MAX_S: Final = 5.0
"""Bounds of the backoff of an unanswered call. The first node of the ring keeps calling at the
longer interval, even if it is answered. So after a partition between the broker's servers, the
nodes on both sides find each other again."""
ANSWERERS: Final = 3
"""The number of nodes that answer a call. It doubles with each repetition of the call."""
CALLS_COUNTED_MAX: Final = 16
"""Unanswered calls are counted up to this number, because it serves as an exponent."""
NODES_MAX: Final = 16_384

Publish = Callable[[str, bytes, str], None]
"""Takes an address or `ALL`, a message, and the tag for `Roster.on_nobody`."""


def address_of(endpoint: str) -> str:
    return blake2b(endpoint.encode(), digest_size=12).hexdigest()


class Roster:
    """One node's roster. The driver collects `events`, and calls `tick` at `due_at`."""

    def __init__(
        self,
        node_id: str,
        endpoint: str,
        publish: Publish,
        now: float,
        config: Config,
        *,
        return_times: ReconnectTimes,
    ) -> None:
        self.endpoint = endpoint
        self.events: list[TransportEvent] = []
        self.connected = False
        # The server forwards frames a round trip before `on_subscribed`. They must not overtake its
        # `BrokerState`, which gives the clients the gap of an outage.
        self._early_frames: list[FrameIn] = []
        self.stretch = max(1.0, config.probe_interval_s / DEFAULT_INTERVAL_S)
        """The factor for the intervals of checks and pings. Above 1 if probes are set slower."""
        self.lag = BrokerLag(node_id)  # estimates how long the broker takes to answer
        self._return_times = return_times  # the engine's table; it gets each announcement
        self._node_id = node_id
        self._publish = publish
        self._present: dict[str, str] = {}  # address -> endpoint, of the other connected nodes
        self._ring: list[str] = []  # the keys of `_present`, sorted
        self._callers: dict[str, str] = {}  # address -> the node id in its last call
        self._dialled: dict[str, str] = {}  # address -> endpoint, of the links that are wanted
        self._up: dict[str, str] = {}  # endpoint -> address, of the links that are up
        self._blocked: dict[str, None] = {}  # endpoints that get a `Writable` after the reconnect
        # Address -> when to send the second check; inf once it is sent. The broker reports nothing
        # if that check finds a subscriber, so the entry then stays at inf.
        self._doubts: dict[str, float] = {}
        # The addresses for which this node would send GONE: the next node in the ring, and those
        # that it checks while that node is in doubt.
        self._watched: set[str] = set()
        self._has_roll = False  # a call of this node was answered, or found no listener
        self._was_lost = False  # a connection has ended or failed before
        # When this node begins to answer calls. It waits for its own roll, because until then it
        # may not know all nodes: those that ignore its call may just be paused. But it waits for at
        # most `resume_s`. Its only listener may be another program with a wildcard subscription,
        # which never answers, and then no node would ever get a roll.
        self._may_answer_at = now + config.resume_s
        self._unanswered_calls = 0
        self._last_call_at = now
        self._next_call_at = now
        self._next_check_at = now
        self._unheard_at = now  # when to report the previous node, unless its check arrives
        self._settled_at = now  # until then, a missing subscriber may just be reconnecting

    # ---------------------------------------------------------------- the connection

    def on_subscribed(self, now: float, *, counts_right: bool = True) -> None:
        """Handle a new connection.

        `counts_right` is False if the broker fails to report missing subscribers, as behind some
        proxies. It is only passed on, for a warning.
        """
        self.connected = True
        self._unanswered_calls = 0
        self._unheard_at = now + UNHEARD_S * self.stretch
        # Nodes ping the broker every `stretch` seconds, by default each second. With a longer
        # interval, the others may notice the outage that much later.
        noticed_s = self.stretch - 1
        settle_s = SETTLE_S + noticed_s + SETTLE_PER_NODE_S * len(self._ring)
        self._settled_at = now + settle_s if self._was_lost else now
        self.events.append(BrokerState(connected=True, counts_right=counts_right))
        self.events += self._early_frames
        self._early_frames.clear()
        self.events += map(Writable, self._blocked)
        self._blocked.clear()
        self._update_return_time(is_news=self._return_times.of(self.endpoint) > 0)
        self._call(now)

    def on_lost(self, why: str) -> None:
        """Handle the end of the connection, or a failed attempt to connect."""
        self.connected = False
        self._was_lost = True
        self._early_frames.clear()  # they are unacknowledged, so their senders resend them
        self._doubts.clear()
        self._blocked.update(dict.fromkeys(self._up))
        self.events.append(BrokerState(connected=False, why=why))

    # ---------------------------------------------------------------- links; see `Transport`

    def connect(self, endpoint: str) -> None:
        address = address_of(endpoint)
        self._dialled[address] = endpoint
        if address in self._present:
            self._link_up(address)
        elif self.connected:
            self._send(address, KNOCK, self.endpoint)

    def redial(self, endpoint: str) -> None:
        if address_of(endpoint) in self._dialled:
            self._link_down(endpoint)
            self.connect(endpoint)

    def disconnect(self, endpoint: str) -> None:
        address = address_of(endpoint)
        self._remove(address)
        self._dialled.pop(address, None)
        self._return_times.forget(endpoint)
        self._up.pop(endpoint, None)
        self._blocked.pop(endpoint, None)
        self.events = [x for x in self.events if getattr(x, "endpoint", None) != endpoint]

    def try_send(self, endpoint: str, frame: bytes) -> bool:
        """Publish a frame. The send windows of the links limit what the connection buffers."""
        if (address := self._up.get(endpoint)) is None:
            return False
        if not self.connected:
            self._blocked[endpoint] = None
            return False
        self._publish(address, frame, address)
        return True

    def address_of_link(self, endpoint: str) -> str | None:
        """Return the address for frames to `endpoint`, if its link is up. Any thread may ask."""
        return self._up.get(endpoint)

    def _link_up(self, address: str) -> None:
        endpoint = self._dialled.get(address)
        if endpoint is not None and endpoint not in self._up:
            self._up[endpoint] = address
            self.events.append(Connected(endpoint))

    def _link_down(self, endpoint: str) -> None:
        if self._up.pop(endpoint, None) is not None:
            self._blocked.pop(endpoint, None)
            self.events.append(Disconnected(endpoint))

    # ---------------------------------------------------------------- the roll call

    def on_message(self, message: bytes, now: float) -> bool:
        """Handle a message on one of this node's subjects; return False for a foreign one."""
        kind = message[:2]
        if kind == FRAME:
            if self.connected:
                self.events.append(FrameIn(message))
            else:
                self._early_frames.append(FrameIn(message))
            return True
        match message[2:].decode(errors="replace").split("\n", NODES_MAX + 2):
            case [endpoint, node_id, pluses, age, *_] if kind == CALL and _is_node(endpoint):
                if endpoint != self.endpoint:
                    repeats = min(len(pluses), CALLS_COUNTED_MAX)  # a + for each unanswered call
                    is_new = age == "new"
                    self._on_call(endpoint, node_id[:32], repeats, is_new, now)
            case [node_id, *endpoints] if kind == ROLL and all(map(_is_node, endpoints)):
                # A roll begins with the id of the caller, or with '' if it answers a KNOCK.
                self._on_roll(endpoints, answers_call=node_id == self._node_id)
            case [endpoint, *durations] if kind == KNOCK and _is_node(endpoint):
                self._on_knock(endpoint, now, *map(_seconds, durations[:2]))
            case [address] if kind == GONE:
                if address in self._present:
                    # Another node has sent GONE, so this one need not. Its report replaces the
                    # first check, and the second is due at once.
                    self._watched.discard(address)
                    self._doubts[address] = max(now, self._settled_at)
            case [_, endpoint, return_ms, *_] if kind == CHECK and _is_node(endpoint):
                if return_ms.isdecimal() and len(self._return_times) < NODES_MAX:
                    self._return_times.record(endpoint, _seconds(return_ms))
            case [address, *_] if kind == CHECK:
                # A check from the previous node is its heartbeat. So is one that names no sender:
                # a check of release 0.3, a `FIRST` check or a second check.
                if address in ("", self._previous()):
                    self._unheard_at = now + UNHEARD_S * self.stretch
            case _:
                return False
        return True

    def _previous(self) -> str | None:
        """Return the address before this node's in the ring. That node checks this one."""
        ring = self._ring
        return ring[bisect_left(ring, address_of(self.endpoint)) - 1] if ring else None

    def _send(self, to: str, kind: bytes, *fields: str) -> None:
        """Publish a message to an address or to `ALL`, which is also its tag."""
        self._publish(to, kind + "\n".join(fields).encode(), to)

    def _call(self, now: float) -> None:
        age = "old" if self._has_roll else "new"
        self._send(ALL, CALL, self.endpoint, self._node_id, "+" * self._unanswered_calls, age)
        self._last_call_at = now
        pause_s = CALL_MIN_S * 2**self._unanswered_calls
        # Wait 20 ms longer for each node. When many start at once, they answer late, and each
        # repeated call would add to the load of all of them.
        self._next_call_at = now + min(pause_s + len(self._ring) / 50, CALL_MAX_S)
        self._unanswered_calls = min(self._unanswered_calls + 1, CALLS_COUNTED_MAX)

    def _on_call(self, endpoint: str, node_id: str, repeats: int, is_new: bool, now: float) -> None:
        """Add the caller, and answer if it is this node's turn. A new caller has no roll yet."""
        address = address_of(endpoint)
        if is_new and not is_via(endpoint) and self._callers.get(address) != node_id:
            # A `via://` endpoint contains its node's id. Any other can be the same after a restart,
            # so a link that is up may belong to the previous process.
            self._link_down(endpoint)
        self._doubts.pop(address, None)
        self._add(endpoint)
        if address not in self._present:  # the ring is full
            return
        if self._callers.get(address) != node_id and self._return_times.of(self.endpoint):
            self._announce_return_time(address)
        self._callers[address] = node_id
        self.lag.on_call(len(self._ring))  # each call is load on the broker
        if address not in self._dialled:
            # `late`: the caller is no new node, so it may have missed this node's first messages.
            self.events.append(Found((endpoint,), late=not is_new))
        # Only the first few nodes after the caller in the ring answer. Count the nodes that lie
        # between the caller and this one; the ring wraps around.
        ring = self._ring
        own_place = bisect_left(ring, address_of(self.endpoint))
        nodes_between = (own_place - bisect_right(ring, address)) % len(ring)
        is_answerer = nodes_between < ANSWERERS * 2**repeats
        if is_answerer and now >= self._may_answer_at:
            settle_ms = int(1000 * max(0.0, self._settled_at - now))
            return_ms = int(1000 * self._return_times.longest_s)
            if is_new and (settle_ms or return_ms):
                self._send(address, KNOCK, self.endpoint, str(settle_ms), str(return_ms))
            self._send(address, ROLL, node_id, self.endpoint, *self._present.values())

    def _on_knock(
        self, endpoint: str, now: float, settle_s: float = 0.0, return_s: float = 0.0
    ) -> None:
        if not self._has_roll:
            self._settled_at = max(self._settled_at, now + settle_s)
            self._return_times.on_relayed(return_s)
        self._add(endpoint)
        self._send(address_of(endpoint), ROLL, "", self.endpoint)

    def _on_roll(self, endpoints: Sequence[str], *, answers_call: bool) -> None:
        """Add the nodes of a roll, which answers either a call of this node or a KNOCK."""
        others = [x for x in endpoints if x != self.endpoint]
        is_first_roll = answers_call and not self._has_roll
        new = [endpoint for endpoint in others if endpoint not in self._up]
        for endpoint in new:
            self._add(endpoint)
        if new or is_first_roll:
            # The first roll is `complete`: it names all nodes that connected before this one.
            self.events.append(
                Found(tuple(others if is_first_roll else new), complete=is_first_roll)
            )
        if answers_call and self._unanswered_calls:  # several nodes answer; only the first counts
            self._has_roll = True
            self._unanswered_calls = 0
            self._may_answer_at = -inf
            self._next_call_at += CALL_MAX_S

    def _add(self, endpoint: str) -> None:
        address = address_of(endpoint)
        if address not in self._present and len(self._ring) < NODES_MAX:
            self._present[address] = endpoint
            insort(self._ring, address)
        self._link_up(address)

    def _remove(self, address: str) -> None:
        if self._present.pop(address, None) is not None:
            del self._ring[bisect_left(self._ring, address)]
        self._callers.pop(address, None)
        self._doubts.pop(address, None)
        self._watched.discard(address)

    # ---------------------------------------------------------------- distance

    def _update_return_time(self, *, is_news: bool = False) -> None:
        """Announce this node's return time if it has changed, or is news to some nodes anyway."""
        return_s = min(self.lag.reconnect_s, ReconnectTimes.MAX_S)
        if is_news or abs(return_s - self._return_times.of(self.endpoint)) >= RETURN_CHANGE_S:
            self._return_times.record(self.endpoint, return_s)
            self._announce_return_time(ALL)

    def _announce_return_time(self, to: str) -> None:
        return_ms = int(1000 * self._return_times.of(self.endpoint))
        fields = f"{address_of(self.endpoint)}\n{self.endpoint}\n{return_ms}"
        self._publish(to, CHECK + fields.encode(), _UNUSED)

    # ---------------------------------------------------------------- absence

    def on_nobody(self, tag: str, now: float) -> None:
        """Handle a publication that no other node had subscribed to."""
        address = tag.removeprefix(_AGAIN)
        if tag == FIRST:
            # No node was connected before this one, so it can answer calls without a roll.
            # Otherwise nodes that start together would all wait for a roll from each other.
            self._may_answer_at = -inf
        elif tag == ALL:  # this node is alone, which counts as an empty roll
            self._on_roll((), answers_call=True)
        elif tag.startswith(_AGAIN):  # the second check has failed too
            if address in self._doubts:  # else the node has called since, or was removed
                self._on_absent(address)
        elif address in self._present or address in self._dialled:  # the node is now in doubt
            if not self._awaits_second_check(address):
                self._doubts[address] = max(now + CONFIRM_S, self._settled_at)
            if address in self._watched and now >= self._settled_at:
                # The node in doubt has watched the one after it, which may have died with it.
                self._check_next(address)

    def _awaits_second_check(self, address: str) -> bool:
        """Return whether `address` is in doubt, and its second check is not sent yet."""
        return self._doubts.get(address, inf) != inf

    def _check_next(self, address: str) -> None:
        """Check the node after `address` in the ring, skipping those that await a second check."""
        ring = self._ring
        start = bisect_right(ring, address)
        for index in range(start, start + len(ring)):
            following = ring[index % len(ring)]
            self._watched.add(following)
            if not self._awaits_second_check(following):
                self._send(following, CHECK, address_of(self.endpoint))
                return

    def _on_absent(self, address: str) -> None:
        """Remove an absent node. If this node watches it, announce that to all with GONE."""
        ring = self._ring
        after_own = bisect_right(ring, address_of(self.endpoint))
        next_in_ring = ring[after_own % len(ring)] if ring else None
        # `_watched` may lack the next node, as when the ring has changed since the last check.
        if address in self._watched or address == next_in_ring:
            self._publish(ALL, GONE + address.encode(), _UNUSED)
        if address not in self._dialled:  # else the engine needs it, until `disconnect`
            self._return_times.forget(self._present.get(address, ""))
        self._remove(address)
        if (endpoint := self._dialled.get(address)) is not None:
            self._link_down(endpoint)
            self.events.append(Absent(endpoint))

    @property
    def due_at(self) -> float:
        if not self.connected:
            return inf
        return min(
            self._next_call_at, self._next_check_at, self._unheard_at, *self._doubts.values()
        )

    def tick(self, now: float, slowdown: int) -> None:
        """Send the checks and calls that are due. `slowdown` exceeds 1 on an overloaded node."""
        if now < self.due_at:
            return
        for address in [address for address, at in self._doubts.items() if now >= at]:
            self._doubts[address] = inf
            self._publish(address, CHECK, _AGAIN + address)
        own = address_of(self.endpoint)
        if now >= self._next_check_at:
            self._next_check_at = now + CHECK_S * self.stretch * slowdown
            # Keep watching only the nodes in doubt. `_check_next` adds the next node again.
            self._watched &= self._doubts.keys()
            self._check_next(own)
            self._update_return_time()
        if now >= self._unheard_at:
            self._unheard_at = now + UNHEARD_S * self.stretch * slowdown
            if (previous := self._previous()) is not None:
                self.events.append(Unheard(self._present[previous]))
        if now >= self._next_call_at:
            self._call_again(now, is_first_in_ring=bisect_left(self._ring, own) == 0)

    def _call_again(self, now: float, *, is_first_in_ring: bool) -> None:
        """Repeat the call if that is needed, unless a slow broker may still deliver the answer."""
        answer_due_at = self._last_call_at + 2 * self.lag.expected_s
        if self._unanswered_calls == 0 and not is_first_in_ring:
            self._next_call_at = now + CALL_MAX_S
        elif now < answer_due_at:
            self._next_call_at = min(answer_due_at, now + CALL_MAX_S)  # the lag may fall meanwhile
        else:
            self._call(now)


def _seconds(milliseconds: str) -> float:
    """Return the duration in a field of a control message, or 0 if the field has none."""
    return int(milliseconds[:5]) / 1000 if milliseconds.isdecimal() else 0.0


def _is_node(endpoint: str) -> bool:
    """Return whether `endpoint` is valid. A node that listens nowhere has one with `via://`."""
    return is_via(endpoint) or is_endpoint(endpoint)


def for_engine(event: BrokerEvent) -> ev.Event:
    match event:
        case BrokerState():
            return ev.BrokerUp() if event.connected else ev.BrokerDown()
        case Found():
            return ev.NodesFound(event.endpoints, event.complete, event.late)
        case Absent():
            return ev.LinkAbsent(event.endpoint)
        case Unheard():
            return ev.LinkUnheard(event.endpoint)
