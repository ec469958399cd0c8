"""Everything an engine can ask its driver to do, in the order given."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from crdtpubsub.crdt.delta import MemberRow
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.light import light
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Addressed, Age, Message, Publication, Reply

__all__ = [
    "Agreed",
    "Bind",
    "Cause",
    "Changed",
    "Connect",
    "Deliver",
    "DeliverRun",
    "Disconnect",
    "Effect",
    "Exited",
    "Gap",
    "Greet",
    "Limited",
    "Noted",
    "PeerChanged",
    "Redial",
    "Release",
    "Replied",
    "Send",
    "Settled",
]


class Cause(StrEnum):
    """Why a `Change` happened.

    Attributes:
        OP: clients joined, left, were removed or updated, or their node was closed.
        NODE_UP: the node of the members is reachable again, or was met for the first time.
        NODE_DOWN: the node of the members cannot be reached. They are back with it.
        SCOPE_CLOSED: the node of the members closed the scope.
    """

    OP = "op"
    NODE_UP = "node_up"
    NODE_DOWN = "node_down"
    SCOPE_CLOSED = "scope_closed"


# ---------------------------------------------------------------- towards the network


@light
class Connect:
    """Dial `endpoint` and keep redialling until `Disconnect`; report `LinkUp` at each handshake."""

    endpoint: str


@light
class Redial:
    """Dial `endpoint` afresh: the link there hangs. Report `LinkDown` first if it was up."""

    endpoint: str


@light
class Disconnect:
    """Drop the link to `endpoint` with whatever is queued, and stop redialling."""

    endpoint: str


@light
class Greet:
    """Send `message` on the link to `endpoint` to `to`, in a frame of its own, ahead of the queue.

    The only way to send on a link that is not bound: HELLO goes to ANYBODY, WELCOME and ECHO
    to the node they answer.
    """

    endpoint: str
    to: NodeId
    message: Message


@light
class Bind:
    """From now on frames on the link to `endpoint` are for `node_id`.

    If that is another node than before, what was queued is dropped.
    """

    endpoint: str
    node_id: NodeId


@light
class Release:
    """The peer at `endpoint` has dealt with the frames of link `link` up to `seq`."""

    endpoint: str
    link: int
    seq: int


@light
class Send:
    """Send `message` on each of these links, best effort, in the order of the effects.

    Encoded once for all. A link without a connection is skipped: anti-entropy catches its
    peer up, and a publication is at most once by contract.
    """

    endpoints: tuple[str, ...]  # sorted, so that equal decisions read equal
    message: Message


# ---------------------------------------------------------------- towards the application


@light
class Deliver:
    """Put a publication into the queues of these local clients.

    A confirmed publication (one with a counter) evicts no queued message. The driver must report
    its result to `Engine.answered` before any other call.
    """

    sender: NodeId
    publication: Publication | Addressed
    clients: tuple[str, ...]  # sorted
    age: Age | None = None  # how long it waited at its sender, and may wait


@light
class Replied:
    """A reply to a local request. Report to `Engine.answered` whether a caller took it."""

    sender: NodeId
    reply: Reply


@light
class DeliverRun:
    """Put these payloads, in order, into the queues of the same local clients."""

    sender: NodeId
    channel: str
    payloads: Sequence[bytes]
    clients: tuple[str, ...]  # sorted
    headers: Sequence[dict[str, str]] = ()  # one per payload, or empty if none has headers
    age: Age | None = None


@light
class Exited:
    """A local client was removed from a channel and gets one `Exit`."""

    scope: str
    channel: str
    client: str
    cause: Cause


@light
class Changed:
    """Visible members of `owner` joined, left or were updated."""

    scope: str
    owner: NodeId
    joined: tuple[MemberRow, ...] | Listing
    left: tuple[MemberRow, ...] | Listing
    updated: tuple[MemberRow, ...]
    cause: Cause
    whole: bool = False  # all members of the owner; listed only if there are watchers
    channels: tuple[str, ...] = ()  # unwatched channels with joins that `joined` omits


@light
class Agreed:
    """A peer answered with a digest equal to this node's; see `Engine.unequal`."""

    scope: str
    node: NodeId


@light
class PeerChanged:
    """The state of a peer changed. `state` is a `PeerState` value."""

    node: NodeId
    name: str
    state: str
    endpoint: str


@light
class Settled:
    """The outcome of a confirmed publication at one owner, emitted once per owner."""

    counter: int  # what `Engine.ask` returned
    node: NodeId
    outcome: Outcome
    clients: int  # the clients of `node` that queued the message


@light
class Gap:
    """Publications from `node` were lost. The count is exact, and each loss is reported once."""

    node: NodeId
    publications: int


@light
class Limited:
    """A limit was reached and the excess was rejected. Counted under `what`."""

    what: str  # a counter
    whom: str  # a node id or an endpoint


@light
class Noted:
    """Something an operator may want to know; logged, rate-limited, by the driver."""

    what: str  # a fixed word: "claimed", "foreign_claim", "unanswered"
    about: str
    whom: str  # a node id or an endpoint


Effect = (
    Agreed
    | Connect
    | Disconnect
    | Redial
    | Greet
    | Bind
    | Release
    | Send
    | Deliver
    | Replied
    | DeliverRun
    | Settled
    | Exited
    | Changed
    | PeerChanged
    | Gap
    | Limited
    | Noted
)
