"""This node's connections to other endpoints, and which endpoints it keeps dialling.

The rule: a `Link` belongs to an endpoint, and a `KnownPeer` to a node id. A process that restarts
on the same port is a new peer behind the same `Link`, so two peers can advertise one endpoint.
The states of a link:

    DIALLING --connected--> GREETING --nonce echoed--> UP --peer hidden--> GREETING
    any state --connection broken--> DIALLING

While GREETING, this node sends a HELLO with a random *nonce*. The far node echoes the nonce in a
WELCOME, which travels on that node's own link. Likewise, this link carries this node's WELCOMEs.

A link is *on trial* while it has a deadline. If no node answers by then, the link is dropped,
unless a seed or a peer needs it. A link is *settled* once it leads to a healthy peer; timers then
skip it. A seed address is an *alias* if the node there advertises another endpoint.

Times are those of `LocalClock`, which leaves out this node's pauses, unless marked as monotonic.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from math import inf
from operator import attrgetter
from typing import Final

from msgspec import Struct, field

from crdtpubsub._protocol.engine.effects import Connect, Disconnect, Effect, Redial
from crdtpubsub._protocol.engine.membership.clock import LocalClock
from crdtpubsub._protocol.engine.membership.dial_progress import DialProgress
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState, without_port
from crdtpubsub._protocol.wire.messages import NodeInfo
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId, is_via

PATIENCE_MIN_S: Final = 5.0
PATIENCE_MAX_S: Final = 120.0
"""Bounds of the exponential backoff for redialling an unanswered link. The transport would not
redial it: ZeroMQ never retries a rejected handshake, and a partition that drops packets causes no
error.
"""

CURED_S: Final = 3.0
STALLS_APART_S: Final = 60.0
"""A *stall* is a fault of the network path: a connection gets no answers, but its replacement is
answered within `CURED_S`. A single stall is a firewall that forgot the connection. Two within
`STALLS_APART_S` mean that the path loses some of the packets."""

TRIAL_S: Final = 3.0
LONG_TRIAL_S: Final = 4 * TRIAL_S
TRIAL_PER_PEER_S: Final = 1.0
"""How long a link on trial waits for an answer: `TRIAL_S` if probably no node is there, and
`LONG_TRIAL_S` if one may be. A new node gets at least `TRIAL_PER_PEER_S` for each peer. The
first connection renews the wait: at a round trip of 300 ms, each direction takes about 1.5 s."""

OWED_WELCOMES_MAX: Final = 16
"""The most nodes whose WELCOME waits for the connection of one link."""

WELCOMES_REPEATED_MAX: Final = 3
WELCOMES_PER_S: Final = 16
"""Limits per link and second: on WELCOMEs that repeat the last one, and on all.

A WELCOME is up to 400 times the size of a HELLO. An honest node repeats its HELLO twice a second;
restarts and second dials add a few.
"""

FILES_CLOSED_S: Final = 0.01
"""ZeroMQ releases the file descriptors of a closed link after a short delay."""


class LinkState(Enum):
    DIALLING = auto()
    GREETING = auto()  # the transport has connected, and HELLOs are sent until one is answered
    UP = auto()


class Welcomes(Struct):
    """The WELCOMEs that this node sends on one link, in answer to HELLOs."""

    last_recipient: NodeId | None = None
    last_echo: int = 0
    last_own_info: NodeInfo | None = None
    admissions_named: int = 0  # the peers that were admitted later are named once the link is up
    owed: dict[NodeId, int] = field(default_factory=dict)  # sender of a HELLO -> its nonce
    hellos_received: int = 0  # while the link had a connection
    _second_began_at: float = -inf
    _count: int = 0

    def has_answered(self, sender: NodeId, nonce: int) -> bool:
        return (self.last_recipient, self.last_echo) == (sender, nonce)

    def on_sent(self, recipient: NodeId, echo: int, own_info: NodeInfo) -> None:
        self.last_recipient = recipient
        self.last_echo = echo
        self.last_own_info = own_info

    def on_peers_named(self, admissions: int) -> None:
        self.admissions_named = admissions

    def owe(self, sender: NodeId, nonce: int) -> None:
        """Remember a HELLO that cannot be answered until the link has a connection."""
        if len(self.owed) < OWED_WELCOMES_MAX or sender in self.owed:
            self.owed[sender] = nonce

    def take_owed(self) -> list[tuple[NodeId, int]]:
        owed = sorted(self.owed.items())
        self.owed.clear()
        return owed

    def reserve(self, now: float, *, repeated: bool) -> bool:
        """Count a WELCOME against the rate limit; return whether it may be sent.

        Copies of one HELLO pile up while this node is paused. Their `repeated` answers have a lower
        limit, so that they leave room for the answer to a new HELLO.
        """
        self.hellos_received += 1
        if now - self._second_began_at >= 1.0:
            self._second_began_at = now
            self._count = 0
        if repeated and self._count >= WELCOMES_REPEATED_MAX:
            return False
        self._count += 1
        return self._count <= WELCOMES_PER_S


class Redials(Struct):
    """When an unanswered connection is replaced by a new one."""

    unanswered_since: float | None = None
    patience_s: float = PATIENCE_MIN_S
    _possible_stall_at: float = -inf
    _last_stall_at: float = -inf

    @property
    def is_first_attempt(self) -> bool:
        return self.patience_s == PATIENCE_MIN_S

    def restart_wait(self, now: float) -> None:
        self.unanswered_since = now

    def began_within(self, seconds: float, now: float) -> bool:
        """Return whether the wait is that recent. A new link's wait starts with its first check."""
        return self.unanswered_since is None or now - self.unanswered_since < seconds

    def check_due(self, now: float, *, excused_until: float) -> bool:
        """Return whether it is time to redial. The first check starts the wait, if none runs."""
        if self.unanswered_since is None:
            self.unanswered_since = now
        if excused_until == inf:
            return False
        self.unanswered_since = max(self.unanswered_since, excused_until)
        return now - self.unanswered_since >= self.patience_s

    def on_redialled(self, now: float, *, had_direct_connection: bool) -> None:
        if had_direct_connection and self.is_first_attempt:
            self._possible_stall_at = now
        self.unanswered_since = now
        self.patience_s = min(2 * self.patience_s, PATIENCE_MAX_S)

    def on_answered_again(self, now: float) -> bool:
        """Record a stall if a redial has cured one; return whether the link stalls repeatedly."""
        if now - self._possible_stall_at >= CURED_S:
            return False
        is_repeated = now - self._last_stall_at < STALLS_APART_S
        self._possible_stall_at = -inf
        self._last_stall_at = now
        return is_repeated


class Link(Struct):
    """An outgoing connection to an endpoint, whichever node listens there."""

    endpoint: str
    serial: int
    progress: DialProgress  # since the first dial, or since the link was last up
    state: LinkState = LinkState.DIALLING
    node_id: NodeId | None = None  # the node verified at the far end; None if none has answered
    connection_number: int = 0  # as in the header of its frames

    # This node's HELLO on the current connection.
    nonce: int = 0
    first_hello_at: float = 0.0  # monotonic
    last_hello_at: float = 0.0  # monotonic
    next_hello_at: float = 0.0
    greeted_since: float = 0.0
    was_reported_unanswered: bool = False
    other_version: str = ""  # describes the node at the far end, while it has another version

    # Why the endpoint is dialled.
    trial_ends_at: float | None = None
    speculative: bool = False  # only in case a node runs again; a refusal drops it at once
    hidden_process_until: float | None = None  # on a peer's word, a hidden node runs there

    # The last refusal, until the next connection.
    refused: bool = False
    refusers: tuple[NodeId | None, ...] = ()
    _transport_backs_off: bool = False

    welcomes: Welcomes = field(default_factory=Welcomes)
    redials: Redials = field(default_factory=Redials)

    @property
    def connected(self) -> bool:
        return self.state is not LinkState.DIALLING

    @property
    def up(self) -> bool:
        return self.state is LinkState.UP

    @property
    def on_trial(self) -> bool:
        return self.trial_ends_at is not None

    @property
    def was_answered(self) -> bool:
        """Whether any node has ever completed a handshake on this link."""
        return self.node_id is not None

    def on_connected(self, number: int, nonce: int, now: float, monotonic: float) -> None:
        self.state = LinkState.GREETING
        self.connection_number = number
        if self.trial_ends_at is not None:
            is_first_connection = not self.nonce
            if self.refused:  # the endpoint accepts now, so it has a new process, which needs time
                self.trial_ends_at = now + LONG_TRIAL_S
            elif is_first_connection:  # the answer needs a connection in the other direction
                self.trial_ends_at = max(self.trial_ends_at, now + TRIAL_S)
        self.refused = False
        self.refusers = ()
        self._transport_backs_off = False
        self.nonce = nonce
        self.first_hello_at = monotonic
        self.greeted_since = now
        self.redials.restart_wait(now)
        self.was_reported_unanswered = False
        self.welcomes.last_echo = 0  # a WELCOME on the old connection may be lost

    def on_disconnected(self, now: float) -> None:
        if self.up:
            self.progress = DialProgress(now)
        self.state = LinkState.DIALLING

    def on_other_version(self, description: str) -> None:
        self.other_version = description

    def on_process_gone(self) -> None:
        self.other_version = ""

    def on_refused(self) -> None:
        self.refused = True
        self.on_process_gone()
        # The transport reports a refusal only once, perhaps before gossip names the node. So it
        # counts for all nodes that have sent a HELLO from this endpoint.
        self.refusers = (self.welcomes.last_recipient, *self.welcomes.owed)
        self._transport_backs_off = True

    def on_absent_at_broker(self) -> None:
        self.refused = True

    def end_backoff(self) -> bool:
        """Return True, once for each refusal, if the transport redials ever more rarely."""
        backs_off, self._transport_backs_off = self._transport_backs_off, False
        return backs_off

    def on_hello_sent(self, monotonic: float, *, repeat_at: float) -> None:
        self.last_hello_at = monotonic
        self.next_hello_at = repeat_at

    def on_peer_back(self, now: float) -> None:
        self.next_hello_at = now

    def on_reported_unanswered(self) -> None:
        self.was_reported_unanswered = True

    def on_verified(self, node_id: NodeId) -> None:
        self.state = LinkState.UP
        self.node_id = node_id
        self.other_version = ""
        self.end_trial()
        self.speculative = False
        self.redials.patience_s = PATIENCE_MIN_S

    def on_peer_hidden(self, node_id: NodeId, now: float) -> None:
        """Restart the handshake, unless another node has answered on this link."""
        if self.was_answered and self.node_id != node_id:
            return
        if self.up:
            self.state = LinkState.GREETING
        self.next_hello_at = now
        self.greeted_since = now
        self.redials.restart_wait(now)

    def on_hidden_process_reported(self, until: float) -> None:
        if self.hidden_process_until is None:
            self.hidden_process_until = until

    def begin_trial(self, until: float) -> None:
        self.trial_ends_at = until

    def end_trial(self) -> None:
        self.trial_ends_at = None


class Links(dict[str, Link]):
    """The links by endpoint. Read it as a dict; change it with `connect` and `disconnect`."""

    def __init__(
        self,
        *,
        config: Config,
        clock: LocalClock,
        peers: Mapping[NodeId, KnownPeer],
        peers_at: Callable[[str], list[KnownPeer]],
        emit: Callable[[Effect], None],
        counters: Counter[str],
    ) -> None:
        super().__init__()
        self._clock = clock
        self._peers = peers
        self._peers_at = peers_at
        self._emit = emit
        self._counters = counters
        self.seeds: tuple[str, ...] = ()
        self.own_addresses: set[str] = set()
        self.aliases: dict[str, NodeId] = {}  # seed address -> the node found there
        self.by_nonce: dict[int, Link] = {}
        # The endpoints whose socket could not be opened for lack of file descriptors, and the time
        # of the next attempt. That is infinite while no other link can be dropped.
        self.unopened: dict[str, float] = {}
        self.address_book = AddressBook(config.address_book_max)
        self._created = 0
        self._to_review: set[str] = set()  # all unsettled links, and some that have settled since

    def connect(self, endpoint: str) -> Link | None:
        """Return the link to `endpoint`, dialling if needed; None if it leads to this node."""
        if endpoint in self.own_addresses:
            return None
        link = self.get(endpoint)
        if link is None:
            self._created += 1
            self.review(endpoint)
            link = Link(endpoint, self._created, DialProgress(self._clock.now))
            self[endpoint] = link
            self._emit(Connect(endpoint))
        return link

    def connect_speculatively(self, endpoint: str, until: float) -> None:
        """Dial an endpoint on trial, in case a node runs again. An existing link is unchanged."""
        if endpoint not in self and (link := self.connect(endpoint)) is not None:
            link.begin_trial(until)
            link.speculative = True

    def connect_seeds(self) -> None:
        for seed in self.seeds:
            if seed not in self.aliases:
                self.connect(seed)

    def first_answer_timeout_s(self) -> float:
        """Return how long a new node gets to answer. It must first read the HELLOs of all peers."""
        return max(LONG_TRIAL_S, TRIAL_PER_PEER_S * len(self._peers))

    def on_connected(
        self, link: Link, number: int, nonce: int, now: float, monotonic: float
    ) -> None:
        self.unopened.pop(link.endpoint, None)
        self.by_nonce.pop(link.nonce, None)
        link.on_connected(number, nonce, now, monotonic)
        self.by_nonce[nonce] = link

    def on_refused(self, endpoint: str) -> None:
        self.address_book.refused(endpoint)
        if (link := self.get(endpoint)) is not None:
            link.on_refused()
            if link.speculative:
                self.disconnect(endpoint)

    def on_peer_hidden(self, peer: KnownPeer, now: float) -> None:
        if (link := self.get(peer.endpoint)) is not None:
            link.on_peer_hidden(peer.node, now)
        waiting_for_files = [endpoint for endpoint, at in self.unopened.items() if at == inf]
        if waiting_for_files:
            self.make_room(waiting_for_files[0], now)
        self.forget_aliases(peer.node)

    def retry_unopened(self, now: float) -> None:
        for endpoint, retry_at in list(self.unopened.items()):
            if now >= retry_at:
                del self.unopened[endpoint]
                self._emit(Redial(endpoint))

    def review(self, endpoint: str) -> None:
        """Let the timers visit a link, until it leads to a healthy peer."""
        self._to_review.add(endpoint)

    def unsettled(self) -> list[Link]:
        """Return the links that do not lead to a healthy peer, the oldest first."""
        reviewed = filter(None, map(self.get, self._to_review))
        links = [link for link in reviewed if not self.is_settled(link)]
        self._to_review = {link.endpoint for link in links}
        return sorted(links, key=attrgetter("serial"))

    def is_settled(self, link: Link) -> bool:
        if not link.up or link.on_trial:
            return False
        peer = self.peer_of(link)
        return peer is not None and peer.is_healthy and peer.endpoint == link.endpoint

    def peer_of(self, link: Link) -> KnownPeer | None:
        """Return the peer that has answered on `link`, unless it is purged."""
        if link.node_id is None:
            return None
        return self._peers.get(link.node_id)

    def disconnect(self, endpoint: str) -> None:
        """Drop the link, unless it leads to a seed: seeds are dialled for ever.

        A seed needs no link if it is this node, or an alias of a node that has its own link.
        """
        is_redundant = endpoint in self.aliases or endpoint in self.own_addresses
        if endpoint not in self.seeds or is_redundant:
            self._drop(endpoint)

    def _drop(self, endpoint: str) -> None:
        if (link := self.pop(endpoint, None)) is not None:
            self.by_nonce.pop(link.nonce, None)
            self.unopened.pop(endpoint, None)
            self._emit(Disconnect(endpoint))

    def make_room(self, endpoint: str, now: float) -> bool:
        """Free file descriptors for `endpoint`; return whether a link was dropped.

        Drop the link to the peer that has been down longest, even if it is a seed. If no peer is
        down, `endpoint` waits until one goes down.
        """
        down = [peer for peer in self._peers.values() if peer.state is PeerState.DOWN]
        droppable = [(x.down_since, x.endpoint) for x in down if self._may_drop(x.endpoint)]
        if not droppable:
            self.unopened[endpoint] = inf
            return False
        self.unopened[endpoint] = now + FILES_CLOSED_S
        self._counters["links_freed"] += 1
        _, down_longest = min(droppable)
        self._drop(down_longest)
        return True

    def _may_drop(self, endpoint: str) -> bool:
        """Return whether a link has file descriptors, and no visible peer needs it."""
        opened = endpoint in self and endpoint not in self.unopened
        return opened and not any(peer.up for peer in self._peers_at(endpoint))

    def forget_aliases(self, node_id: NodeId) -> None:
        """Dial the seeds again that led to `node_id`: they may lead to its successor."""
        for alias in [seed for seed, found in self.aliases.items() if found == node_id]:
            del self.aliases[alias]
            self.connect(alias)


class AddressBook:
    """Endpoints of purged peers, dialled in rotation for ever in case a node runs again."""

    PER_HOST_MAX: Final = 4

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._refused: dict[str, bool] = {}  # endpoint -> whether it refused; oldest first
        self._turn = 0

    def __iter__(self) -> Iterator[str]:
        return iter(self._refused)

    def __len__(self) -> int:
        return len(self._refused)

    def add(self, endpoint: str) -> None:
        """Add an endpoint. If the book is full, evict refusing endpoints first."""
        # A via:// node uses only a broker. It announces its reconnect, so it needs no dials.
        if endpoint in self._refused or is_via(endpoint):
            return
        host = without_port(endpoint)
        on_same_host = [other for other in self._refused if without_port(other) == host]
        if len(on_same_host) >= self.PER_HOST_MAX:
            self._evict(on_same_host)
        if len(self._refused) >= self._size_max:
            self._evict(list(self._refused))
        self._refused[endpoint] = False

    def discard(self, endpoint: str) -> None:
        """Remove an endpoint that belongs to a known peer again."""
        self._refused.pop(endpoint, None)

    def refused(self, endpoint: str) -> None:
        if endpoint in self._refused:
            self._refused[endpoint] = True

    def next(self) -> str | None:
        if not self._refused:
            return None
        self._turn = (self._turn + 1) % len(self._refused)
        return list(self._refused)[self._turn]

    def _evict(self, among: list[str]) -> None:
        """Remove the oldest of these endpoints that has refused, or else the oldest."""
        refusing = [endpoint for endpoint in among if self._refused[endpoint]]
        oldest = refusing[0] if refusing else among[0]
        del self._refused[oldest]
