"""The inputs of an engine from the network and the clock. Frames go to `Engine.receive`."""

from collections.abc import Sequence

from msgspec import Struct

from crdtpubsub._protocol.wire.messages import Introduction, PipedPush, PipeProbe


class LinkUp(Struct, frozen=True):
    """The outgoing connection to `endpoint` finished its handshake, the first time or again."""

    endpoint: str
    link: int  # the id that frames on it carry; higher than any before


class _EndpointEvent(Struct, frozen=True):
    """The base of the events that only name an endpoint."""

    endpoint: str


class LinkDown(_EndpointEvent, frozen=True):
    """The outgoing connection to `endpoint` broke. The driver keeps redialling."""


class LinkRefused(_EndpointEvent, frozen=True):
    """`endpoint` refused a connection. Reported on the first dial and right after a break."""


class LinkUndialable(_EndpointEvent, frozen=True):
    """This host cannot dial `endpoint`: it lacks IPv6, or a route. A process there may live."""


class LinkAbsent(_EndpointEvent, frozen=True):
    """The node at `endpoint` is not connected to the broker. Its process may live."""


class LinkUnheard(_EndpointEvent, frozen=True):
    """The heartbeat of the node at `endpoint` is overdue.

    The nodes of a broker form a ring, in which each sends heartbeats to the next one.
    """


class BrokerUp(Struct, frozen=True):
    """This node has connected to its broker, the first time or again."""


class BrokerDown(Struct, frozen=True):
    """This node has lost its broker, or has failed to connect."""


class NodesFound(Struct, frozen=True):
    """The transport has found nodes that use the same broker."""

    endpoints: tuple[str, ...]
    complete: bool  # `endpoints` names all nodes that connected before this one
    late: bool  # these nodes were running, but not connected, when this node started


class LinkLagging(_EndpointEvent, frozen=True):
    """The send queue for `endpoint` exceeded its limit, and the gossip in it was dropped."""


class LinkDrained(_EndpointEvent, frozen=True):
    """The send queue of a lagging `endpoint` is empty again."""


class OtherVersion(Struct, frozen=True):
    """A HELLO of this cluster has arrived with another wire version."""

    sender: Introduction


class EndpointChanged(_EndpointEvent, frozen=True):
    """The advertised endpoint of this node changed."""


class SeedsChanged(Struct, frozen=True):
    """The list of seeds changed, for example because a host name resolves differently."""

    seeds: tuple[str, ...]  # all endpoints to dial, including the nodes found on this host
    resolving: bool = False  # more seeds are to come, as from the first lookup of a name
    # The seeds from the settings: without the nodes found on this host, and with the `unresolved`
    # ones. None if they are the same as `seeds`.
    configured: tuple[str, ...] | None = None
    unresolved: tuple[str, ...] = ()  # the seeds whose lookups have all failed, by their host name


class Tick(Struct, frozen=True):
    """`Engine.next_deadline()` has come."""

    overdue: Sequence[str] = ()  # endpoints whose acknowledgement of publications is overdue
    accepted: Sequence[str] = ()  # endpoints that accepted a connection since the last tick
    listening: Sequence[str] = ()  # endpoints of unresponsive peers where a process still listens
    late_s: float = 0.0


class PipeOpened(_EndpointEvent, frozen=True):
    """The pipe of the node at `endpoint` can be probed."""


class PipesWritten(Struct, frozen=True):
    """The outcome of a `PushToPipes` whose sequence numbers lie below `top`, by endpoint."""

    scope: str
    top: int
    written: Sequence[str]
    failed: Sequence[str]
    delayed: Sequence[str]  # written, but its leaves and updates apply only after some frame


class PipeRead(Struct, frozen=True):
    entries: Sequence[PipedPush | PipeProbe]


class PipeDamaged(Struct, frozen=True):
    """Entries of this node's pipe are lost."""

    reason: str


Event = (
    LinkUp
    | LinkDown
    | LinkRefused
    | LinkUndialable
    | LinkAbsent
    | LinkUnheard
    | BrokerUp
    | BrokerDown
    | NodesFound
    | LinkLagging
    | LinkDrained
    | OtherVersion
    | EndpointChanged
    | SeedsChanged
    | Tick
    | PipeOpened
    | PipesWritten
    | PipeRead
    | PipeDamaged
)
