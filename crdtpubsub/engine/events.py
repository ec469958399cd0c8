"""Everything that can happen to an engine."""

from __future__ import annotations

from collections.abc import Sequence

from crdtpubsub.crdt.intervals import Ranges
from crdtpubsub.crdt.token import Token
from crdtpubsub.light import light
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Frame

__all__ = [
    "AskRows",
    "AskSeen",
    "AskToRemove",
    "CloseScope",
    "Declare",
    "DeleteChannel",
    "EndpointChanged",
    "Event",
    "Flush",
    "FollowChannel",
    "Join",
    "JoinMany",
    "Leave",
    "LeaveMany",
    "LinkDown",
    "LinkDrained",
    "LinkFailed",
    "LinkLagging",
    "LinkRefused",
    "LinkUp",
    "OpenScope",
    "Received",
    "SayGoodbye",
    "SeedsChanged",
    "Tick",
    "Update",
]

# ---------------------------------------------------------------- from the application


@light
class Join:
    """A local client becomes a member, or its membership gets new metadata."""

    scope: str
    channel: str
    client: str
    group: str = ""
    meta: bytes | None = None  # packed; None keeps the current metadata


@light
class JoinMany:
    """A batch of `Join` events."""

    scope: str
    rows: Sequence[tuple[str, str]]  # channel, client
    group: str = ""
    meta: bytes | None = None


@light
class Update:
    """A local member gets new metadata. A client that was removed stays removed.

    With `old`, this is a compare-and-swap: the current metadata must equal `old`.
    """

    scope: str
    channel: str
    client: str
    meta: bytes
    old: bytes | None = None


@light
class Leave:
    """A membership ends. `by_client`: through the client's own handle, so it gets no Exit."""

    scope: str
    channel: str
    owner: NodeId
    client: str
    by_client: bool


@light
class LeaveMany:
    """A batch of `Leave` events."""

    scope: str
    rows: Sequence[tuple[NodeId, str, str]]  # owner, channel, client
    by_client: bool


@light
class Declare:
    """The channel exists while this node lives, members or not."""

    scope: str
    channel: str


@light
class DeleteChannel:
    """Every membership and declaration of the channel that was observed here ends."""

    scope: str
    channel: str
    seqs: Sequence[tuple[NodeId, Ranges]] | None = None  # one batch, by owner; None: all


@light
class OpenScope:
    """Open a scope. `sharded=None` keeps the current mode, or opens it fully replicated."""

    scope: str
    sharded: bool | None = None


@light
class CloseScope:
    """This node closes a scope, which ends its memberships there."""

    scope: str
    exits: bool = True  # False: no `Exited` effects, because the caller notifies the clients


@light
class AskToRemove:
    """Ask nodes of a sharded scope to end these memberships of theirs."""

    scope: str
    seqs: Sequence[tuple[NodeId, Ranges]]


@light
class FollowChannel:
    """Hold all members of a channel of a sharded scope, for a minute from now on."""

    scope: str
    channel: str


@light
class Flush:
    """Push the pending changes now, because a publication follows."""

    scope: str


@light
class AskRows:
    """Ask every reachable peer of the scope for its digest; see `Engine.unequal`.

    `since` is the stamp of an earlier request; peers whose digest has matched since are skipped.
    """

    scope: str
    since: int = 0


@light
class AskSeen:
    """Ask the live linked peers that have not confirmed `token` whether they have seen it.

    `number=0` starts a new query. See `SeenTokens.answers`.
    """

    token: Token
    number: int = 0


@light
class SayGoodbye:
    """This node shuts down. The peers in `to` get a goodbye now, and nothing afterwards.

    With `to=None` all remaining peers get the goodbye, and the engine stops. From the first goodbye
    on the engine suspects no peer, because a peer that has the goodbye answers no probes.
    """

    to: tuple[NodeId, ...] | None = None


# ---------------------------------------------------------------- from the network


@light
class Received:
    """A frame arrived and was decoded."""

    frame: Frame
    size_bytes: int = 0  # on the wire; 0 for all but the first slice of a frame


@light
class LinkUp:
    """The outgoing connection to `endpoint` finished its handshake, the first time or again."""

    endpoint: str
    link: int  # the id that frames on it carry; higher than any before


@light
class LinkDown:
    """The outgoing connection to `endpoint` broke. The driver keeps redialling."""

    endpoint: str


@light
class LinkFailed:
    """The driver cannot dial `endpoint`: no open files are left for one more link."""

    endpoint: str


@light
class LinkRefused:
    """`endpoint` refused a connection. Reported on the first dial and right after a break."""

    endpoint: str


@light
class LinkLagging:
    """The outbox of `endpoint` exceeded its limit, and its queued gossip was dropped."""

    endpoint: str


@light
class LinkDrained:
    """The outbox of a lagging `endpoint` is empty again."""

    endpoint: str


@light
class EndpointChanged:
    """The advertised endpoint of this node changed."""

    endpoint: str


@light
class SeedsChanged:
    """The list of seeds changed, for example because a host name resolves differently."""

    seeds: tuple[str, ...]


@light
class Tick:
    """`Engine.next_deadline()` has come."""

    overdue: Sequence[str] = ()  # endpoints whose acknowledgement of publications is overdue


Event = (
    AskToRemove
    | Join
    | JoinMany
    | Update
    | Leave
    | LeaveMany
    | Declare
    | DeleteChannel
    | OpenScope
    | CloseScope
    | Flush
    | FollowChannel
    | AskRows
    | AskSeen
    | SayGoodbye
    | Received
    | LinkUp
    | LinkDown
    | LinkFailed
    | LinkRefused
    | LinkLagging
    | LinkDrained
    | EndpointChanged
    | SeedsChanged
    | Tick
)
