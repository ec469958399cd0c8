"""The values that show the cluster to users: members, addresses, peers and counters."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Self

from crdtpubsub._protocol.wire.messages import ProcessInfo
from crdtpubsub._protocol.wire.payload import ObjectHook, unpack
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.pickles import loads_old_pickles, pickled_by_name
from crdtpubsub._util.text import text_of
from crdtpubsub.codec import Codec
from crdtpubsub.errors import ConfigError, PayloadError, short_repr
from crdtpubsub.names import NodeId, is_name, is_node_id


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class Member:
    """A client in a channel, on any node, as it was when it was listed.

    `==` also compares the metadata and the group. To find a client again after an update, compare
    `(member.node, member.id)`. Pass the member itself to `send` and `request`. Its host and pid are
    those of the item of `Node.peers` with the same `node`.

    Attributes:
        channel: the name of the channel.
        id: the id of the client, unique on its node.
        node: the node id of the client's node.
        packed_meta: its packed metadata; empty if there is none.
        down: whether its node cannot be reached at the moment. `Node.members` returns such members
            only with `include_down=True`. Two members that differ only in `down` are equal.
        group: its queue group, from the `queue` argument of `join` or `subscribe`; '' if it is in
            none, and receives every message.
    """

    channel: str
    id: str
    node: NodeId
    packed_meta: bytes = field(default=b"", repr=False)
    down: bool = field(default=False, compare=False)
    group: str = ""
    _seq: int = field(default=0, repr=False, compare=False)
    """The sequence number that the client's node gave to the join; 0 if made by hand."""
    _version: int = field(default=0, repr=False, compare=False)
    """How often the member was updated since that join."""

    def __repr__(self) -> str:
        try:
            meta = f", meta={self.meta!r}" if self.packed_meta else ""
        except PayloadError, RecursionError:
            meta = f", packed_meta={self.packed_meta!r}"
        return (
            f"{type(self).__qualname__}(channel={self.channel!r}, id={self.id!r}, "
            f"node={self.node!r}, down={self.down!r}, group={self.group!r}{meta})"
        )

    @property
    def ref(self) -> str:
        """A string that identifies this version of the membership, the same on all nodes.

        It changes with each update and each new join, so a web page can use it to detect
        duplicates. It is '' for a `Member` that was not returned by a node.
        """
        return f"{self.node}-{self._seq}-{self._version}" if self._seq else ""

    @property
    def meta(self) -> Any:
        """The metadata from `join` or `update`, or None. It is unpacked at each access.

        Raises:
            PayloadError: the metadata cannot be unpacked. Other members are not affected.
        """
        packed = self.packed_meta
        if isinstance(packed, _CodedMeta):
            return unpack(packed, packed.object_hook)
        return unpack(packed) if packed else None


@pickled_by_name
class _CodedMeta(bytes):
    """Packed metadata that `Member.meta` reads with the codec of the node that listed them."""

    object_hook: ObjectHook


def member_maker(codec: Codec | None) -> Callable[..., Member]:
    """Return a constructor for members whose `meta` is unpacked with `codec`."""
    if codec is None:
        return Member

    def make(channel: str, client: str, owner: NodeId, meta: bytes, *rest: Any) -> Member:
        if meta:
            meta = _CodedMeta(meta)
            meta.object_hook = codec.object_hook
        return Member(channel, client, owner, meta, *rest)

    return make


@dataclass(frozen=True, slots=True)
class Address:
    """The address of a client, from `Client.address`, for `send` and `request`.

    It reaches the client regardless of its channels. `str(address)` can be sent in any message or
    header, and `Address.parse` parses it. Addresses change when the process restarts.

    Attributes:
        node: the node id of the client's node.
        client: the id of the client.
    """

    node: NodeId
    client: str

    def __str__(self) -> str:
        return f"{text_of(self.client)}@{self.node}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the string form of an address.

        Args:
            text: the result of `str(address)`. Untrusted input is safe.

        Raises:
            ConfigError: `text` is not a valid address.
        """
        unchecked: object = text
        client, at, node = text.rpartition("@") if isinstance(unchecked, str) else ("", "", "")
        if not at or not is_name(client) or not is_node_id(node):
            raise ConfigError(
                f"text must be the result of str(client.address), got {short_repr(text)}"
            )
        return cls(NodeId(node), client)


def check_recipient(who: Member | Address) -> None:
    """Raise `ConfigError` if the names in `who` are not valid, as in a dataclass made by hand."""
    if isinstance(who, Member):
        has_valid_names = is_name(who.channel) and is_name(who.id)
    else:
        has_valid_names = is_name(who.client)
    if not (has_valid_names and is_node_id(who.node)):
        raise ConfigError(
            f"invalid member or address {short_repr(who)}; use an item of members() or a "
            "client.address"
        )


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class Peer:
    """Another node, as this one sees it.

    Attributes:
        node: its node id, which is new after a restart.
        name: its name.
        endpoint: the endpoint that other nodes connect to.
        state: `alive`, `suspect` (it may be down, or is only known from other nodes; its members
            are visible) or `down` (its members are hidden until it answers again).
        linked: whether this node is connected to it, so that messages can be sent.
        host: the name of its host. This and the following attributes are None if the peer has not
            reported them, for example when it is only known from other nodes. `==` ignores them.
        pid: the id of its process on that host.
        program: the name of its script or main module, without arguments.
        version: its version of this library.
        started_at: when it started, as `time.time()` of its host.
    """

    node: NodeId
    name: str
    endpoint: str
    state: str
    linked: bool
    host: str | None = field(default=None, compare=False)
    pid: int | None = field(default=None, compare=False)
    program: str | None = field(default=None, compare=False)
    version: str | None = field(default=None, compare=False)
    started_at: float | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Stats:
    """The counters and sizes of a node at one moment, from `Node.stats`.

    Attributes:
        counters: name -> number of events since the node started; for `publications_held`,
            `jobs_waiting`, `broker_disconnected`, `browser_sockets`, `browser_topics` and names
            that end in `_bytes`, the current value. New releases can add names.
        peers: state -> number of known peers: `alive`, `suspect` and `down`.
        channels: the number of channels in this scope.
        members: the number of members in this scope, on all reachable nodes.
        linked: the number of peers to which this node is connected.
        clients: the number of clients of this node, in all scopes.
        elections: name of an election in which this node has a candidate -> whether it leads. At
            most 256 are listed.
    """

    counters: Mapping[str, int]
    peers: Mapping[str, int]
    channels: int
    members: int = 0
    linked: int = 0
    clients: int = 0
    elections: Mapping[str, bool] = field(default_factory=dict, repr=False)

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle and copy, which `MappingProxyType` does not."""
        figures = self.channels, self.members, self.linked, self.clients
        return _stats, (dict(self.counters), dict(self.peers), *figures, dict(self.elections))


@pickled_by_name
def _stats(counters: dict[str, int], peers: dict[str, int], *others: Any) -> Stats:
    """Return `Stats` with read-only mappings. The arguments are its fields, in order."""
    stats = Stats(MappingProxyType(counters), MappingProxyType(peers), *others)
    return replace(stats, elections=MappingProxyType(stats.elections))


def peers_of(runtime: Runtime) -> tuple[Peer, ...]:
    # Each peer is a pair: the fields of `Peer` from `node` to `linked`, and its `ProcessInfo`.
    rows = runtime.lookups.peers()
    return tuple([Peer(*row, **process_fields(process)) for row, process in rows])


def process_fields(process: ProcessInfo | None) -> dict[str, Any]:
    """Return the attributes of `Peer` that describe its process."""
    if process is None:
        return dict.fromkeys(("host", "pid", "program", "version", "started_at"))
    return {
        "host": process.host,
        "pid": process.pid,
        "program": process.program,
        "version": process.version,
        "started_at": process.started_ms / 1000,
    }


def stats_of(runtime: Runtime, scope: str) -> Stats:
    # `lookups.stats` returns the fields of `Stats` from `counters` to `clients`.
    return _stats(*runtime.lookups.stats(scope), runtime.lookups.elections())
