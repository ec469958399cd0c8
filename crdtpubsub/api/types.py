"""The values that show the cluster to users: members, addresses, peers and counters."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, Self, TypeVar

from crdtpubsub.api.validation import check_prefix
from crdtpubsub.codec import Codec
from crdtpubsub.crdt.delta import UNLISTED
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.errors import ConfigError, shown
from crdtpubsub.names import NodeId, check_channel, is_name, is_node_id
from crdtpubsub.runtime import Runtime
from crdtpubsub.runtime.member_cache import CachedMembers, MemberCache
from crdtpubsub.wire.payload import ObjectHook, unpack

__all__ = ["Address", "Member", "Peer", "Stats", "Views", "check_who", "member_maker"]

T = TypeVar("T")

_BUILT_UNDER_LOCK: Final = 256
"""Lists up to this size are built under the lock, which is faster than locking twice."""


@dataclass(frozen=True, slots=True)
class Member:
    """A client in a channel, on any node.

    Attributes:
        channel: the name of the channel.
        id: the id of the client, unique on its node.
        node: the node id of the client's node.
        packed_meta: its packed metadata; empty if there is none.
        down: whether its node cannot be reached at the moment. `Node.members` returns such members
            only with `include_down=True`. Two members that differ only in `down` are equal.
        group: the name of its queue group; '' if it is in none, and receives every message.
    """

    channel: str
    id: str
    node: NodeId
    packed_meta: bytes = field(default=b"", repr=False)
    down: bool = field(default=False, compare=False)
    group: str = ""
    _seq: int = field(default=0, repr=False, compare=False)
    """Its owner's sequence number of the join."""
    _version: int = field(default=0, repr=False, compare=False)
    """How often it was updated since."""

    @property
    def ref(self) -> str:
        """A text that identifies this state of the membership, the same on all nodes.

        It changes with each update and each new join, so a web page can tell by it whether it knows
        this member already. It is '' for a `Member` that was not returned by a node.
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


class _CodedMeta(bytes):
    """Packed metadata that `Member.meta` reads with the codec of the node that listed them."""

    object_hook: ObjectHook


def member_maker(codec: Codec | None) -> Callable[..., Member]:
    """Return a `Member` factory for a node with this codec."""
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

    It reaches the client whatever channels that has joined. `str(address)` can be sent in any
    message or header, and `Address.parse` reads it. After a restart of the process its clients have
    other addresses.

    Attributes:
        node: the node id of the client's node.
        client: the id of the client.
    """

    node: NodeId
    client: str

    def __str__(self) -> str:
        return f"{self.client}@{self.node}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the address whose text this is.

        Args:
            text: the result of `str(address)`. Text from an untrusted source is safe.

        Raises:
            ConfigError: `text` is not the text of an address.
        """
        unchecked: object = text
        client, at, node = text.rpartition("@") if isinstance(unchecked, str) else ("", "", "")
        if not at or not is_name(client) or not is_node_id(node):
            raise ConfigError(f"text must be from str(client.address), got {shown(text)}")
        return cls(NodeId(node), client)


def check_who(who: Member | Address) -> None:
    """Raise `ConfigError` if the names in `who` are not valid, as in a dataclass made by hand."""
    names = (who.channel, who.id) if isinstance(who, Member) else (who.client,)
    if not is_node_id(who.node) or not all(map(is_name, names)):
        raise ConfigError(
            f"invalid member or address {shown(who)}; use an item of members() or a client.address"
        )


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node, as this one sees it.

    Attributes:
        node: its node id, which is new after a restart.
        name: its name.
        endpoint: the endpoint that other nodes dial.
        state: `alive`, `suspect` (it may be down, or is only known from other nodes; its members
            are visible) or `down` (its members are hidden until it answers again).
        linked: whether this node is connected to it, so that messages can be sent.
    """

    node: NodeId
    name: str
    endpoint: str
    state: str
    linked: bool


@dataclass(frozen=True, slots=True)
class Stats:
    """The counters and sizes of a node at one moment, from `Node.stats`.

    Attributes:
        counters: name -> number of events since the node started; for names that end in `_bytes`,
            the present size. New releases can add names.
        peers: state -> number of known peers: `alive`, `suspect` and `down`.
        channels: the number of channels in this scope.
        members: the number of members in this scope, on all reachable nodes.
        linked: the number of peers to which this node is connected.
        clients: the number of clients of this node, in all scopes.
    """

    counters: Mapping[str, int]
    peers: Mapping[str, int]
    channels: int
    members: int = 0
    linked: int = 0
    clients: int = 0

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle and copy, which `MappingProxyType` does not."""
        figures = self.channels, self.members, self.linked, self.clients
        return _stats, (dict(self.counters), dict(self.peers), *figures)


def _stats(counters: dict[str, int], peers: dict[str, int], *figures: int) -> Stats:
    return Stats(MappingProxyType(counters), MappingProxyType(peers), *figures)


class Views:
    """The reads of one scope of a node. Each takes the lock for a moment, or not at all.

    Raises, from every method:
        ClosedError: the node does not run, or the scope is not open.
        ForkedError: it runs in the parent of this process.
    """

    def __init__(self, runtime: Runtime, scope: str) -> None:
        self._runtime = runtime
        self._scope = scope
        self._member = member_maker(runtime.codec)
        self._cache = MemberCache[Member](scope, self)
        self.listed = self._cache.listed
        """Channel -> cached members, for channels that have not changed since their last read."""
        runtime.member_caches.register(self._cache)

    def members(self, channel: str) -> tuple[Member, ...]:
        """Return the visible members. Callers try the `listed` cache first."""
        runtime = self._runtime
        runtime.check()
        check_channel(channel)
        engine = runtime.core.engine
        with runtime.core.lock:
            if (known := self.listed.get(channel)) is not None:
                return known
            entry = self._cache.begin(channel)
            if entry.members is not None:
                return self._patch(channel, entry, entry.members)
            if engine.count(self._scope, channel) <= _BUILT_UNDER_LOCK:
                return self._store(channel, entry, self._build(channel))
            listings = self._listings(channel, engine.listed)
        # A large channel: copying its tables under the lock is fast; build the list outside.
        found = self._to_members(listings)
        with runtime.core.lock:
            kept = self._cache.entries.get(channel)
            if kept is not entry:
                return tuple(found)  # the cache entry was invalidated meanwhile
            # If another thread built the list first, `touched` is relative to that list.
            return self._patch(channel, kept, found if kept.members is None else kept.members)

    def _listings(
        self, channel: str, shown: Callable[[NodeId], bool] | None
    ) -> list[tuple[NodeId, bool, Listing]]:
        """Return `(owner, is down, members)` for each owner that passes the filter, if any."""
        engine = self._runtime.core.engine
        members = engine.set_of(self._scope)
        owners = sorted(filter(shown, members.by_owner(channel)))
        return [(who, not engine.listed(who), members.listing(who, channel)) for who in owners]

    def _patch(
        self, channel: str, entry: CachedMembers[Member], found: Sequence[Member]
    ) -> tuple[Member, ...]:
        """Apply the changes of touched members to `found`; cache and return the result."""
        engine = self._runtime.core.engine
        clients_of, extra_of = engine.set_of(self._scope).clients, engine.set_of(self._scope).extra
        patched = list(found)
        for key in entry.touched:
            owner, client = key
            seq = clients_of(owner, channel).get(client)
            current: list[Member] = []
            if seq is not None and engine.listed(owner):
                version, group, meta = extra_of(owner, seq)
                if meta not in UNLISTED:
                    place = channel, client, owner
                    current = [self._member(*place, meta, False, group, seq, version)]
            at = bisect_left(patched, key, key=_sort_key)
            known = at < len(patched) and _sort_key(patched[at]) == key
            patched[at : at + known] = current
        return self._store(channel, entry, tuple(patched))

    def _store(
        self, channel: str, entry: CachedMembers[Member], members: tuple[Member, ...]
    ) -> tuple[Member, ...]:
        self._cache.store(channel, entry, members)
        if self._runtime.closed:  # closed meanwhile: later reads must raise
            self._cache.clear()
        return members

    def members_with_down(self, channel: str) -> tuple[Member, ...]:
        """Return all members, including those whose node is down."""
        self._runtime.check()
        check_channel(channel)
        with self._runtime.core.lock:
            listings = self._listings(channel, None)
        return tuple(self._to_members(listings))

    def _build(self, channel: str) -> tuple[Member, ...]:
        engine = self._runtime.core.engine
        extra_of = engine.set_of(self._scope).extra
        found: list[Member] = []
        member = self._member
        for owner, client, seq in engine.members(self._scope, channel):
            version, group, meta = extra_of(owner, seq)
            found.append(member(channel, client, owner, meta, False, group, seq, version))
        return tuple(found)

    def _to_members(self, listings: Iterable[tuple[NodeId, bool, Listing]]) -> list[Member]:
        member = self._member
        return [
            member(channel, client, owner, meta, down, group, seq, version)
            for owner, down, listing in listings
            for channel, client, seq, (version, group, meta) in listing
            if meta not in UNLISTED
        ]

    def count(self, channel: str) -> int:
        """Return the number of visible members."""
        self._runtime.check()
        check_channel(channel)
        if (known := self.listed.get(channel)) is not None:
            return len(known)
        with self._runtime.core.lock:
            return self._runtime.core.engine.count(self._scope, channel)

    def channels(self, prefix: str) -> tuple[str, ...]:
        """Return the channels with a visible member or declaration, sorted."""
        check_prefix(prefix)
        self._runtime.check()
        with self._runtime.core.lock:
            self._runtime.core.engine.set_of(self._scope)  # raises if it is not open
            names = self._runtime.core.engine.names(self._scope)
        return _sorted(names, prefix)

    def local_channels(self, prefix: str) -> tuple[str, ...]:
        """Return the channels that this node has joined or declared, sorted."""
        check_prefix(prefix)
        self._runtime.check()
        with self._runtime.core.lock:
            members = self._runtime.core.engine.set_of(self._scope)
            names = members.names([self._runtime.id])
        return _sorted(names, prefix)

    def channels_of(self, client: str) -> tuple[str, ...]:
        """Return the channels of a local client, sorted; empty if the client is closed."""
        return _sorted(self._joined(client, list))

    def is_member(self, client: str) -> bool:
        """Return whether a local client is in any channel. O(1)."""
        return self._joined(client, bool)

    def _joined(self, client: str, read: Callable[[Collection[str]], T]) -> T:
        """Apply `read` to the channels of a local client, under the lock."""
        if self._runtime.closed:
            return read(())
        self._runtime.check()
        with self._runtime.core.lock:
            mailbox = self._runtime.core.mailboxes.get(client)
            if mailbox is None or mailbox.scope != self._scope:
                return read(())
            return read(mailbox.channels)

    def peers(self) -> tuple[Peer, ...]:
        """Return all known peers, including unverified ones, sorted by id."""
        self._runtime.check()
        engine = self._runtime.core.engine
        with self._runtime.core.lock:
            known = engine.peers()
            found = [Peer(p.node, p.name, p.endpoint, str(p.state), p.linked) for p in known]
            unverified = {info.node: info for info in engine.unmet()}
        for peer in known:
            unverified.pop(peer.node, None)
        found += [Peer(f.node, f.name, f.endpoint, "suspect", False) for f in unverified.values()]
        return tuple(sorted(found, key=lambda peer: peer.node)) if unverified else tuple(found)

    def stats(self) -> Stats:
        """Return a consistent snapshot of all counters and sizes."""
        self._runtime.check()
        core = self._runtime.core
        with core.lock as interrupted:
            counters = self._runtime.snapshot(settle=not interrupted)
            peers = core.engine.peers()
            states, linked = Counter(str(p.state) for p in peers), sum(p.linked for p in peers)
            channels, members = core.engine.census(self._scope)
            clients = len(core.mailboxes)
        return _stats(counters, dict(states), channels, members, linked, clients)


def _sorted(names: Iterable[str], prefix: str = "") -> tuple[str, ...]:
    """Filter and sort names. Call this outside the lock: sorting 100,000 names is slow."""
    return tuple(sorted([name for name in names if name.startswith(prefix)] if prefix else names))


def _sort_key(member: Member) -> tuple[NodeId, str]:
    return member.node, member.id
