"""This node's connections to other endpoints, and which endpoints it keeps dialling.

The rule: a `Link` belongs to an endpoint, and a `KnownPeer` to a node id. A process that restarts
on the same port is a new peer behind the same `Link`, so two peers can advertise one endpoint.
`Handshake` moves a link through its states:

    DIALLING --connected--> GREETING --nonce echoed--> UP --peer hidden--> GREETING
    any state --connection broken--> DIALLING
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from operator import attrgetter
from typing import Final

from crdtpubsub.config import Config
from crdtpubsub.engine.effects import Connect, Disconnect, Effect
from crdtpubsub.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub.names import NodeId, is_via
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.wire.messages import NodeInfo

PATIENCE_MIN_S: Final = 5.0
PATIENCE_MAX_S: Final = 120.0
"""Bounds of the exponential backoff for redialling a silent link. ZeroMQ never retries a rejected
handshake, and a partition that drops all packets causes no error."""

WELCOMES_REPEATED_MAX: Final = 3
WELCOMES_PER_S: Final = 16
"""Limit per link. A HELLO is repeated twice a second; restarts and second dials add a few."""

FILES_CLOSED_S: Final = 0.01
"""ZeroMQ releases the file descriptors of a closed link after a short delay."""


class LinkState(Enum):
    DIALLING = auto()
    GREETING = auto()  # the transport has connected, and HELLOs are sent until one is answered
    UP = auto()


@mutable_dataclass
class Welcomes:
    """The WELCOMEs that this node sends on one link, in answer to HELLOs."""

    guest: NodeId | None = None  # the recipient of the last one
    returned: int = 0  # the remote nonce that it echoed
    announced: NodeInfo | None = None  # this node's info, as it gave it
    admissions: int = 0  # `Growth.admissions` at its time
    owed: dict[NodeId, int] = field(default_factory=dict)  # for the next connection: id -> nonce
    _counted_from: float = -inf
    _count: int = 0

    def may_send(self, now: float, *, repeated: bool) -> bool:
        """Count a WELCOME, 400 times the size of a HELLO; return False above the rate limit.

        The copies of a HELLO that pile up during a pause must not use up the limit.
        """
        if now - self._counted_from >= 1.0:
            self._counted_from, self._count = now, 0
        if repeated and self._count >= WELCOMES_REPEATED_MAX:
            return False
        self._count += 1
        return self._count <= WELCOMES_PER_S


@mutable_dataclass
class Redials:
    """When a silent connection is replaced by a new one."""

    silent_since: float | None = None  # time of the last dial, handshake or peer failure
    patience_s: float = PATIENCE_MIN_S  # the silence that triggers a redial
    fell_silent_at: float = -inf  # when a connection that had worked was redialled
    cured_at: float = -inf  # when such a redial last helped at once


@mutable_dataclass
class Link:
    """An outgoing connection to an endpoint, whichever node listens there."""

    endpoint: str
    order: int  # among the links of this node
    state: LinkState = LinkState.DIALLING
    node_id: NodeId | None = None  # the node verified at the far end; None if none has answered
    link: int = 0  # the number of the connection, as in the header of its frames

    # This node's HELLO on the current connection.
    nonce: int = 0
    nonce_at: float = 0.0  # monotonic
    hello_sent_at: float = 0.0  # monotonic
    hello_at: float = 0.0  # when it is sent again
    greeted_since: float = 0.0
    warned: bool = False  # that it stays unanswered

    # Why the endpoint is dialled.
    trial_ends_at: float | None = None  # without an answer by then, an idle link is dropped
    spare: bool = False  # dialled speculatively, in case a node has returned
    reported_until: float | None = None  # a SILENT has named it: see `silent_nodes.py`

    # The last refusal, until the next connection.
    refused: bool = False
    refusers: tuple[NodeId | None, ...] = ()  # nodes that greeted from here before it
    backing_off: bool = False  # since then, the transport redials ever more rarely

    welcomes: Welcomes = field(default_factory=Welcomes)
    redials: Redials = field(default_factory=Redials)

    @property
    def connected(self) -> bool:
        return self.state is not LinkState.DIALLING

    @property
    def up(self) -> bool:
        return self.state is LinkState.UP


@dataclass(eq=False, repr=False)
class Links(dict[str, Link]):
    """The links by endpoint."""

    _config: Config
    _peers: Mapping[NodeId, KnownPeer]
    _peers_at: Callable[[str], list[KnownPeer]]
    _emit: Callable[[Effect], None]
    _counters: Counter[str]
    seeds: tuple[str, ...] = ()
    mine: set[str] = field(default_factory=set)  # addresses that lead to this node
    aliases: dict[str, NodeId] = field(default_factory=dict)  # seed address -> the node found there
    # Links by the nonce of their last handshake.
    nonces: dict[int, Link] = field(default_factory=dict)
    # Links that lacked file descriptors -> retry time.
    unopened: dict[str, float] = field(default_factory=dict)
    _dials: int = 0
    _to_review: set[str] = field(default_factory=set)  # includes the `unsettled` links

    def __post_init__(self) -> None:
        self.book = AddressBook(self._config.address_book_max)

    def connect(self, endpoint: str) -> Link | None:
        """Return the link to `endpoint`, dialling if needed; None if it leads to this node."""
        if endpoint in self.mine:
            return None
        link = self.get(endpoint)
        if link is None:
            self._dials += 1
            self.review(endpoint)
            link = self[endpoint] = Link(endpoint, self._dials)
            self._emit(Connect(endpoint))
        return link

    def review(self, endpoint: str) -> None:
        """Let the timers visit a link, until it leads to a healthy peer."""
        self._to_review.add(endpoint)

    def unsettled(self) -> list[Link]:
        """Return the links that do not lead to a healthy peer, the oldest first."""
        links = [x for x in map(self.get, self._to_review) if x and not self.is_settled(x)]
        self._to_review = {link.endpoint for link in links}
        return sorted(links, key=attrgetter("order"))

    def is_settled(self, link: Link) -> bool:
        if not link.up or link.trial_ends_at is not None:
            return False
        peer = self.peer_of(link)
        return peer is not None and peer.is_healthy and peer.endpoint == link.endpoint

    def peer_of(self, link: Link) -> KnownPeer | None:
        """Return the peer that has answered on `link`, or None if nobody has or it is purged."""
        return None if link.node_id is None else self._peers.get(link.node_id)

    def disconnect(self, endpoint: str) -> None:
        """Drop the link, unless it leads to a seed: seeds are dialled for ever."""
        if endpoint in self.seeds and endpoint not in self.aliases and endpoint not in self.mine:
            return
        self._drop(endpoint)

    def _drop(self, endpoint: str) -> None:
        if (link := self.pop(endpoint, None)) is not None:
            self.nonces.pop(link.nonce, None)
            self.unopened.pop(endpoint, None)
            self._emit(Disconnect(endpoint))

    def make_room(self, endpoint: str, now: float) -> bool:
        """Free file descriptors for `endpoint`; return whether a link was dropped.

        Drop the link to the peer that has been down longest, even if it is a seed. If no peer is
        down, `endpoint` waits until one goes down.
        """
        down = [peer for peer in self._peers.values() if peer.state is PeerState.DOWN]
        ends = [(p.down_since, p.endpoint) for p in down if self._may_drop(p.endpoint)]
        self.unopened[endpoint] = now + FILES_CLOSED_S if ends else inf
        if not ends:
            return False
        self._counters["links_freed"] += 1
        self._drop(min(ends)[1])
        return True

    def _may_drop(self, endpoint: str) -> bool:
        opened = endpoint in self and endpoint not in self.unopened
        return opened and not any(peer.up for peer in self._peers_at(endpoint))

    def forget_aliases(self, node_id: NodeId) -> None:
        for alias in [a for a, there in self.aliases.items() if there == node_id]:
            del self.aliases[alias]
            self.connect(alias)


class AddressBook:
    """Endpoints of purged peers, dialled in rotation for ever in case a node returns."""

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
        """Add an endpoint. If the book is full, evict refusing endpoints before silent ones."""
        if endpoint in self._refused or is_via(endpoint):  # a via:// node announces its return
            return
        host = endpoint.rpartition(":")[0]
        same = [e for e in self._refused if e.rpartition(":")[0] == host]
        if len(same) >= self.PER_HOST_MAX:
            self._evict(same)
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
        worst = next((e for e in among if self._refused[e]), among[0])
        del self._refused[worst]
