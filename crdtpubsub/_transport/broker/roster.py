"""The nodes that are connected to the broker, and the links to them. No I/O, and no clock.

Each node subscribes to its *address*, a hash of its endpoint, and to `ALL`. Sorted by address, the
nodes form a ring. The engine dials a node that the roster reports as `Found`, probes one that is
`Unheard`, and suspects one that is `Absent`.

A node A finds the others by a *roll*, a list of the nodes that are connected:

    A -> all   CALL    after connecting. Each node reports A as `Found`
    B -> A     ROLL    from the next few nodes of the ring. A reports the roll as `Found`
    A -> C     KNOCK   if A dials C, which it knows only from gossip. C's ROLL names only C

Each node sends a regular HEARTBEAT to the next one in the ring. If that stops arriving, the next
node reports the sender as `Unheard`.

The broker tells a sender if its message has found no subscriber. The addressee is then *missing*,
until a CHECK decides whether it is absent. For example, in the ring A, B, C, the process of C ends:

    0.0 s   B's HEARTBEAT to C finds no subscriber. C is missing, so B sends one to A in its place
    0.3 s   B's CHECK to C finds none either. B reports C as `Absent`, and sends GONE(C) to all
            A gets that, sends its own CHECK to C, and reports `Absent` too

A node that is far from the broker announces its RECONNECT_TIME: after connecting, when that time
changes, and to each new caller. After an outage, the others wait that much longer for it.

A link is a table entry, and outlives the connection to the broker: the engine resends lost frames,
whereas renewing all links would repeat every handshake after a restart of the broker.
"""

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
CALL: Final = b"\xc5C"  # endpoint, node id, unanswered calls, "new" (it has no roll yet) or "old"
ROLL: Final = b"\xc5R"  # the caller's node id, or "" in answer to a KNOCK; then the endpoints
KNOCK: Final = b"\xc5K"  # endpoint, two durations in milliseconds; 0 except from `_answer_call`
GONE: Final = b"\xc5G"  # the address of the absent node
HEARTBEAT: Final = b"\xc5N"  # the sender's address
CHECK: Final = b"\xc5Q"  # no fields: it only tests whether there is a subscriber
RECONNECT_TIME: Final = b"\xc5T"  # endpoint, milliseconds
KINDS: Final = (FRAME, SEALED, CALL, ROLL, KNOCK, GONE, HEARTBEAT, CHECK, RECONNECT_TIME)
"""The first two bytes of a message. Except in FRAME and SEALED, lines of text follow as fields."""

ALL: Final = "all"
FIRST: Final = "first"  # the tag of a starting node's CHECK to `ALL`, sent before it subscribes
_CHECK_TAG: Final = "again-"  # followed by an address: the tag of a CHECK to a missing node
_IGNORED_TAG: Final = "unused"

HEARTBEAT_S: Final = 0.4
UNHEARD_S: Final = 0.5
"""The interval of heartbeats, and how long a node waits for one. `Roster.stretch` scales both."""
CONFIRM_S: Final = 0.3
"""A node may lack its subscription for this long, as when it moves to another server."""
SETTLE_S: Final = 3.0
SETTLE_PER_NODE_S: Final = 0.05
"""After a reconnection, others may be reconnecting too. No node is `Absent` until the cluster has
*settled*, which takes this long."""
RECONNECT_CHANGE_S: Final = 0.25
"""A smaller change of this node's reconnect time is not announced."""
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
"""Takes an address or `ALL`, a message, and a *tag*: a local label for `Roster.on_nobody`."""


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
        reconnect_times: ReconnectTimes,
    ) -> None:
        self.endpoint = endpoint
        self.events: list[TransportEvent] = []
        self.stretch = max(1.0, config.probe_interval_s / DEFAULT_INTERVAL_S)
        """Scales the intervals of heartbeats and pings. Above 1 if probes are set slower."""
        self.lag = BrokerLag(node_id)  # estimates how long the broker takes to answer
        self._reconnect_times = reconnect_times  # the engine's table; it gets each announcement
        self._node_id = node_id
        self._publish = publish

        self.connected = False
        self._was_lost = False  # a connection has ended or failed; never reset
        self._settled_at = now  # the earliest CHECK of a node that goes missing
        # Empty while `connected`. The server forwards frames a round trip before `on_subscribed`.
        # They must not overtake its `BrokerState`, which gives the clients the gap of an outage.
        self._early_frames: list[FrameIn] = []

        # The other nodes that count as connected, at most `NODES_MAX`.
        self._present: dict[str, str] = {}  # address -> endpoint
        self._ring: list[str] = []  # always `sorted(_present)`
        self._callers: dict[str, str] = {}  # address in `_present` -> the node id of its last call

        # The links. Each of these tables is a subset of the one above it.
        self._dialled: dict[str, str] = {}  # address -> endpoint, from `connect` to `disconnect`
        self._up: dict[str, str] = {}  # endpoint -> address, from `Connected` to `Disconnected`
        self._blocked: dict[str, None] = {}  # endpoints owed a `Writable`; empty while `connected`

        # The roll call.
        self._has_roll = False  # a call was answered, or found no subscriber; never reset
        self._unanswered_calls = 0  # on this connection, since the last answer
        self._last_call_at = now
        self._next_call_at = now
        # -inf once this node has a roll, or is the first. Until then it may not know all nodes, as
        # those that ignore its call may be paused. The wait is bounded, because the only subscriber
        # may be another program with a wildcard, and then no node would ever get a roll.
        self._may_answer_at = now + config.resume_s

        # Failure detection.
        self._next_heartbeat_at = now
        self._unheard_at = now  # each heartbeat of the previous node postpones this
        # Address in `_present` or `_dialled` -> when its CHECK is due; inf once that is sent. The
        # broker reports nothing if the CHECK finds a subscriber, so the entry then stays at inf.
        self._missing: dict[str, float] = {}
        # The addresses in `_present` for which this node would send GONE: the next one in the ring,
        # and those after it while it is missing.
        self._watched: set[str] = set()

    # ---------------------------------------------------------------- the connection

    def on_subscribed(self, now: float, *, counts_right: bool = True) -> None:
        """Handle a new connection. `counts_right` is only passed on: see `BrokerState`."""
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
        self._update_reconnect_time(is_news=self._reconnect_times.of(self.endpoint) > 0)
        self._call(now)

    def on_lost(self, why: str) -> None:
        """Handle the end of the connection, or a failed attempt to connect."""
        self.connected = False
        self._was_lost = True
        self._early_frames.clear()  # they are unacknowledged, so their senders resend them
        self._missing.clear()
        self._blocked.update(dict.fromkeys(self._up))
        self.events.append(BrokerState(connected=False, why=why))

    # ---------------------------------------------------------------- links; see `Transport`

    def connect(self, endpoint: str) -> None:
        address = address_of(endpoint)
        self._dialled[address] = endpoint
        if address in self._present:
            self._link_up(address)
        elif self.connected:
            self._send(address, KNOCK, self.endpoint, "0", "0")

    def redial(self, endpoint: str) -> None:
        if address_of(endpoint) in self._dialled:
            self._link_down(endpoint)
            self.connect(endpoint)

    def disconnect(self, endpoint: str) -> None:
        address = address_of(endpoint)
        self._remove(address)
        self._dialled.pop(address, None)
        self._reconnect_times.forget(endpoint)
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
            case [endpoint, node_id, repeats, age] if kind == CALL and _is_node(endpoint):
                if endpoint != self.endpoint:
                    self._on_call(endpoint, node_id[:32], _count(repeats), age == "new", now)
            case [node_id, *endpoints] if kind == ROLL and all(map(_is_node, endpoints)):
                self._on_roll(endpoints, answers_call=node_id == self._node_id)
            case [endpoint, settle_ms, reconnect_ms] if kind == KNOCK and _is_node(endpoint):
                self._on_knock(endpoint, _seconds(settle_ms), _seconds(reconnect_ms), now)
            case [address] if kind == GONE:
                if address in self._present:
                    self._watched.discard(address)  # one GONE is enough
                    self._missing[address] = max(now, self._settled_at)  # without `CONFIRM_S`
            case [endpoint, duration] if kind == RECONNECT_TIME and _is_node(endpoint):
                if duration.isdecimal() and len(self._reconnect_times) < NODES_MAX:
                    self._reconnect_times.record(endpoint, _seconds(duration))
            case [sender] if kind == HEARTBEAT:
                if sender == self._previous():
                    self._unheard_at = now + UNHEARD_S * self.stretch
            case [""] if kind == CHECK:
                pass
            case _:
                return False
        return True

    def _previous(self) -> str | None:
        """Return the address before this node's in the ring."""
        ring = self._ring
        return ring[bisect_left(ring, address_of(self.endpoint)) - 1] if ring else None

    def _send(self, to: str, kind: bytes, *fields: str, tag: str | None = None) -> None:
        """Publish a control message. By default, its tag is `to`: an address or `ALL`."""
        self._publish(to, kind + "\n".join(fields).encode(), tag or to)

    def _call(self, now: float) -> None:
        repeats = str(self._unanswered_calls)
        age = "old" if self._has_roll else "new"
        self._send(ALL, CALL, self.endpoint, self._node_id, repeats, age)
        self._last_call_at = now
        pause_s = CALL_MIN_S * 2**self._unanswered_calls
        # Wait 20 ms longer for each node. When many start at once, they answer late, and each
        # repeated call would add to the load of all of them.
        self._next_call_at = now + min(pause_s + len(self._ring) / 50, CALL_MAX_S)
        self._unanswered_calls = min(self._unanswered_calls + 1, CALLS_COUNTED_MAX)

    def _on_call(self, endpoint: str, node_id: str, repeats: int, is_new: bool, now: float) -> None:
        """Add the caller, and answer if this node is among the next few after it in the ring."""
        address = address_of(endpoint)
        if is_new and not is_via(endpoint) and self._callers.get(address) != node_id:
            # A `via://` endpoint contains its node's id. Any other can be the same after a restart,
            # so a link that is up may belong to the previous process.
            self._link_down(endpoint)
        self._missing.pop(address, None)
        self._add(endpoint)
        if address not in self._present:  # the ring is full
            return
        if self._callers.get(address) != node_id and self._reconnect_times.of(self.endpoint):
            self._announce_reconnect_time(address)
        self._callers[address] = node_id
        self.lag.on_call(len(self._ring))  # each call is load on the broker
        if address not in self._dialled:
            # An old caller may have missed this node's first messages.
            self.events.append(Found((endpoint,), late=not is_new))
        if now >= self._may_answer_at and self._nodes_between(address) < ANSWERERS * 2**repeats:
            self._answer_call(address, node_id, is_new, now)

    def _nodes_between(self, address: str) -> int:
        """Count the nodes of the ring that come after `address` and before this node."""
        own_place = bisect_left(self._ring, address_of(self.endpoint))
        return (own_place - bisect_right(self._ring, address)) % len(self._ring)

    def _answer_call(self, address: str, node_id: str, is_new: bool, now: float) -> None:
        """Send the roll. A new caller first learns how long others may need to reconnect."""
        settle_ms = int(1000 * max(0.0, self._settled_at - now))
        reconnect_ms = int(1000 * self._reconnect_times.longest_s)
        if is_new and (settle_ms or reconnect_ms):
            self._send(address, KNOCK, self.endpoint, str(settle_ms), str(reconnect_ms))
        self._send(address, ROLL, node_id, self.endpoint, *self._present.values())

    def _on_knock(self, endpoint: str, settle_s: float, reconnect_s: float, now: float) -> None:
        if not self._has_roll:
            self._settled_at = max(self._settled_at, now + settle_s)
            self._reconnect_times.on_relayed(reconnect_s)
        self._add(endpoint)
        self._send(address_of(endpoint), ROLL, "", self.endpoint)

    def _on_roll(self, endpoints: Sequence[str], *, answers_call: bool) -> None:
        """Add the nodes of a roll, which answers either a call of this node or a KNOCK."""
        others = [x for x in endpoints if x != self.endpoint]
        new = [endpoint for endpoint in others if endpoint not in self._up]
        for endpoint in new:
            self._add(endpoint)
        if answers_call and not self._has_roll:  # the first roll
            self.events.append(Found(tuple(others), complete=True))
        elif new:
            self.events.append(Found(tuple(new)))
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
        self._missing.pop(address, None)
        self._watched.discard(address)

    # ---------------------------------------------------------------- distance

    def _update_reconnect_time(self, *, is_news: bool = False) -> None:
        """Announce this node's reconnect time if it has changed, or some nodes may lack it."""
        reconnect_s = min(self.lag.reconnect_s, ReconnectTimes.MAX_S)
        announced_s = self._reconnect_times.of(self.endpoint)
        if is_news or abs(reconnect_s - announced_s) >= RECONNECT_CHANGE_S:
            self._reconnect_times.record(self.endpoint, reconnect_s)
            self._announce_reconnect_time(ALL)

    def _announce_reconnect_time(self, to: str) -> None:
        reconnect_ms = int(1000 * self._reconnect_times.of(self.endpoint))
        self._send(to, RECONNECT_TIME, self.endpoint, str(reconnect_ms), tag=_IGNORED_TAG)

    # ---------------------------------------------------------------- failure detection

    def on_nobody(self, tag: str, now: float) -> None:
        """Handle the broker's report that the message with this tag has reached no other node."""
        address = tag.removeprefix(_CHECK_TAG)
        if tag == FIRST:
            # No node was connected before this one, so it can answer calls without a roll.
            # Otherwise nodes that start together would all wait for a roll from each other.
            self._may_answer_at = -inf
        elif tag == ALL:  # this node is alone, which counts as an empty roll
            self._on_roll((), answers_call=True)
        elif tag.startswith(_CHECK_TAG):
            if address in self._missing:  # else the node has called since, or was removed
                self._on_absent(address)
        elif address in self._present or address in self._dialled:
            if not self._awaits_check(address):
                self._missing[address] = max(now + CONFIRM_S, self._settled_at)
            if address in self._watched and now >= self._settled_at:
                # The missing node has watched the one after it, which may have died with it.
                self._send_heartbeat(after=address)

    def _awaits_check(self, address: str) -> bool:
        return self._missing.get(address, inf) != inf

    def _send_heartbeat(self, after: str) -> None:
        """Send it to the next node after this address, skipping those that await a CHECK."""
        ring = self._ring
        start = bisect_right(ring, after)
        for index in range(start, start + len(ring)):
            following = ring[index % len(ring)]
            self._watched.add(following)
            if not self._awaits_check(following):
                self._send(following, HEARTBEAT, address_of(self.endpoint))
                return

    def _on_absent(self, address: str) -> None:
        """Remove an absent node. If this node watches it, announce that to all with GONE."""
        ring = self._ring
        after_own = bisect_right(ring, address_of(self.endpoint))
        next_in_ring = ring[after_own % len(ring)] if ring else None
        # `_watched` may lack the next node, as when the ring has changed since the last heartbeat.
        if address in self._watched or address == next_in_ring:
            self._send(ALL, GONE, address, tag=_IGNORED_TAG)
        if address not in self._dialled:  # else the engine needs it, until `disconnect`
            self._reconnect_times.forget(self._present.get(address, ""))
        self._remove(address)
        if (endpoint := self._dialled.get(address)) is not None:
            self._link_down(endpoint)
            self.events.append(Absent(endpoint))

    @property
    def due_at(self) -> float:
        if not self.connected:
            return inf
        return min(
            self._next_call_at, self._next_heartbeat_at, self._unheard_at, *self._missing.values()
        )

    def tick(self, now: float, slowdown: int) -> None:
        """Send the messages that are due. `slowdown` exceeds 1 on an overloaded node."""
        if now < self.due_at:
            return
        for address in [address for address, at in self._missing.items() if now >= at]:
            self._missing[address] = inf
            self._send(address, CHECK, tag=_CHECK_TAG + address)
        own = address_of(self.endpoint)
        if now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + HEARTBEAT_S * self.stretch * slowdown
            self._watched &= self._missing.keys()  # the heartbeat adds the next node again
            self._send_heartbeat(after=own)
            self._update_reconnect_time()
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


def _count(calls: str) -> int:
    """Return the number of unanswered calls in a field of a CALL, or 0 if the field has none."""
    return min(int(calls[:2]), CALLS_COUNTED_MAX) if calls.isdecimal() else 0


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
