"""`ChannelMap`: the member set of a node as a value, without a network.

The rule: the set changes only by merges. A write builds its delta, and merges it as any other map
will. So the set's own node id stays unused, and the map can change its id at any time.

A *dot* is `(owner, seq)`: the id of the map that made an add, and the number of that add.
"""

import os
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Final, Self
from weakref import WeakValueDictionary

from crdtpubsub._api.validation import check_handler
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.digest import deltas_for, digest_of
from crdtpubsub._crdt.intervals import from_seqs, top, union
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.wire.stored import (
    decode_deltas,
    decode_digest,
    encode_deltas,
    encode_digest,
)
from crdtpubsub._util.concurrency.forks import after_fork_in_child, detect_fork
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub.errors import ConfigError, WouldBlockError, short_repr
from crdtpubsub.names import DECLARATION, NodeId, check_channel, check_client

_UNUSED_ID: Final = NodeId("0" * 32)  # the decoder rejects it
_REPR_NAMES_MAX: Final = 10


class ChannelMap:
    """A map from channels to sets of clients whose replicas merge: a CRDT, without a network.

    Each write returns a *delta* as bytes, which you pass to `merge` of the other maps. Deltas merge
    in any order and any number of times, and maps agree once no earlier delta is missing. An add
    wins over a concurrent deletion. `digest` and `delta_for` repair lost deltas.

    Each instance writes under a new id, also a loaded, copied, unpickled or forked one. From its
    first add on, that id takes 44 bytes in every saved state, for ever.

    Two maps are equal if they have seen the same adds and deleted the same ones. Equal names are
    not enough. All methods are thread-safe. A channel or client id that is not 1 to 255 bytes of
    UTF-8 without control characters raises `InvalidNameError`.
    """

    def __init__(self) -> None:
        """Create an empty map."""
        detect_fork()
        self._members = MemberSet(_UNUSED_ID, limited=False)
        self._members.watched = ()  # a bulk merge need not list its joins
        self._unmerged: deque[Delta] = deque()  # the rest of a merge that has begun
        self._start_in_process()
        _maps[id(self)] = self

    def add_channel(self, channel: str) -> bytes:
        """Keep `channel` until `del_channel`, even without clients, and return the delta."""
        check_channel(channel)
        return self._write(lambda: self._addition(channel, DECLARATION))

    def del_channel(self, channel: str) -> bytes:
        """Delete `channel` with its clients, and return the delta.

        Adds that this map has not seen are not affected, and keep the channel in the list.
        """
        check_channel(channel)
        return self._write(lambda: self._channel_removal(channel))

    def add_client(self, channel: str, client: str) -> bytes:
        """Add `client` to `channel`, and return the delta.

        The channel need not exist. A repeated add also wins over a concurrent deletion.
        """
        check_channel(channel)
        check_client(client)
        return self._write(lambda: self._addition(channel, client))

    def del_client(self, channel: str, client: str) -> bytes:
        """Delete `client` from `channel`, and return the delta.

        If the client is not in the channel, the delta changes nothing.
        """
        check_channel(channel)
        check_client(client)
        return self._write(lambda: self._removal(channel, client))

    def channels(self) -> tuple[str, ...]:
        """Return the channels that have a client or that `add_channel` keeps, sorted."""
        names = self._locked(lambda: self._members.names(self._members.owners()))
        return tuple(sorted(names))

    def clients(self, channel: str) -> tuple[str, ...]:
        """Return the clients of `channel`, sorted. An unknown channel has none."""
        check_channel(channel)
        names: set[str] = set()
        self._locked(lambda: names.update(*self._members.by_owner(channel).values()))
        names.discard(DECLARATION)
        return tuple(sorted(names))

    def has_client(self, channel: str, client: str) -> bool:
        """Return whether `client` is in `channel`."""
        check_channel(channel)
        check_client(client)
        return bool(self._locked(lambda: self._members.dots(channel, client)))

    def count(self, channel: str) -> int:
        """Return the number of clients of `channel`, without sorting them."""
        check_channel(channel)
        return self._locked(lambda: self._count(channel))

    def merge(
        self,
        data: bytes | bytearray | memoryview | ChannelMap,
        *,
        on_change: Callable[[str], object] | None = None,
    ) -> bool:
        """Merge a delta, a whole state or another map, and return whether any of it was new.

        Args:
            data: the result of a write, of `delta_for` or of `to_bytes`, or a map.
            on_change: called after the merge, in sorted order, once with each channel that has
                appeared, has vanished or has other clients. It may use the map. If it raises, the
                exception propagates and ends those calls; the merge is complete.

        Raises:
            PayloadError: the bytes are damaged, or have an unknown version. Nothing was changed.
            PayloadTooLargeError: the bytes exceed 1 GiB. Nothing was changed.
            ConfigError: `data` has another type, or `on_change` is not a plain function.
        """
        if on_change is not None:
            check_handler(on_change, "on_change")
        deltas = self._deltas_of(data)
        if on_change is None:
            return self._locked(lambda: self._apply(deltas))
        is_new, changed = self._locked(lambda: self._apply_and_compare(deltas))
        for channel in sorted(changed):
            on_change(channel)
        return is_new

    def to_bytes(self) -> bytes:
        """Return the whole state, for `from_bytes` or `merge`. Equal maps return equal bytes.

        Raises:
            PayloadTooLargeError: the state exceeds 1 GiB.
        """
        return encode_deltas(self._snapshot())

    @classmethod
    def from_bytes(cls, data: bytes | bytearray | memoryview) -> Self:
        """Create a map from the result of `to_bytes`. Raises the same errors as `merge`."""
        loaded = cls()
        loaded.merge(data)
        return loaded

    def digest(self) -> bytes:
        """Return a short summary of this map, for `delta_for` of another map.

        Equal maps return equal bytes.

        Raises:
            PayloadTooLargeError: the digest exceeds 1 GiB.
        """
        return encode_digest(self._locked(lambda: digest_of(self._members)))

    def delta_for(self, digest: bytes | bytearray | memoryview) -> bytes:
        """Return a delta with all that this map has, and that the map with `digest` lacks.

        `a.merge(b.delta_for(a.digest()))` leaves `a` as `a.merge(b)` would. The delta may repeat
        deletions that `a` has. Any map can merge it, at any later time.

        Raises:
            PayloadError: the digest is damaged, or has an unknown version.
            PayloadTooLargeError: the digest or the delta exceeds 1 GiB.
            ConfigError: `digest` has another type.
        """
        if not isinstance(digest, bytes | bytearray | memoryview):
            raise ConfigError(f"digest must be the bytes from digest(), got {short_repr(digest)}")
        digests = decode_digest(digest)
        return encode_deltas(self._locked(lambda: deltas_for(self._members, digests)))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ChannelMap):
            return NotImplemented
        return self is other or self._snapshot() == other._snapshot()

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Callable[[bytes], Self], tuple[bytes]]:
        """Make `copy` and `pickle` load the state, so that each copy has its own id."""
        return type(self).from_bytes, (self.to_bytes(),)

    def __repr__(self) -> str:
        def describe(channel: str) -> str:
            return f"{channel!r}: {_abbreviate(self.clients(channel), repr)}"

        return f"<{type(self).__name__} {_abbreviate(self.channels(), describe)}>"

    def _start_in_process(self) -> None:
        self._lock = RLock()
        self._is_in_call = False
        self._renew_id()

    def _renew_id(self) -> None:
        self._id = NodeId(os.urandom(16).hex())
        self._next_seq = 1

    def _locked[T](self, action: Callable[[], T]) -> T:
        """Run `action` under the lock, on a set without a partial merge."""
        detect_fork()
        with self._lock:
            if self._is_in_call:
                raise WouldBlockError(
                    "a signal handler or finalizer cannot use a ChannelMap whose call it has "
                    "interrupted; use the map after the handler has returned"
                )
            try:
                self._is_in_call = True
                if self._unmerged:
                    self._finish_merge()
                return action()
            finally:
                self._is_in_call = False

    def _snapshot(self) -> list[Delta]:
        return self._locked(self._members.snapshot)

    @staticmethod
    def _deltas_of(data: object) -> list[Delta]:
        if isinstance(data, ChannelMap):
            return data._snapshot()  # noqa: SLF001  (the same class)
        if isinstance(data, bytes | bytearray | memoryview):
            return decode_deltas(data)
        raise ConfigError(f"data must be bytes or a ChannelMap, got {short_repr(data)}")

    def _write(self, build_deltas: Callable[[], dict[NodeId, Delta]]) -> bytes:
        def write() -> bytes:
            data = encode_deltas(build_deltas().values())
            self._apply(decode_deltas(data))  # decoding turns a subclass of `str` into a plain one
            return data

        return self._locked(write)

    # ---------------------------------------------------------------- under the lock

    def _count(self, channel: str) -> int:
        tables = list(self._members.by_owner(channel).values())
        # Several ids may have added one client. The table of a single id needs no copy.
        names = tables[0] if len(tables) == 1 else set[str]().union(*tables)
        return len(names) - 1 if DECLARATION in names else len(names)

    def _addition(self, channel: str, client: str) -> dict[NodeId, Delta]:
        """Build the deltas that replace the element's dots with a new one."""
        if top(self._members.seen(self._id)) != self._next_seq:
            # An add was interrupted, or merged data has claimed dots that this map never issued.
            # Other maps would ignore an add with such a dot.
            self._renew_id()
        seq = self._next_seq
        self._next_seq += 1
        deltas = self._removal(channel, client)
        ranges = from_seqs([seq])
        if self._id in deltas:
            ranges = union(deltas[self._id].ranges, ranges)
        deltas[self._id] = Delta(self._id, ranges, {channel: {client: seq}})
        return deltas

    def _removal(self, channel: str, client: str) -> dict[NodeId, Delta]:
        dots = self._members.dots(channel, client)
        return {owner: Delta(owner, (seq, seq + 1), {}) for owner, seq in dots}

    def _channel_removal(self, channel: str) -> dict[NodeId, Delta]:
        return {
            owner: Delta(owner, from_seqs(clients.values()), {})
            for owner, clients in self._members.by_owner(channel).items()
        }

    def _apply(self, deltas: Sequence[Delta]) -> bool:
        self._unmerged = deque(deltas)
        is_new = False
        while self._unmerged:
            delta = self._unmerged[0]
            self._members.add_owner(delta.owner)
            is_new |= self._members.merge(delta).touched
            self._unmerged.popleft()
        return is_new

    def _apply_and_compare(self, deltas: Sequence[Delta]) -> tuple[bool, list[str]]:
        """Apply `deltas`; also return the channels whose listing or clients have changed.

        A new or deleted dot need not be a change, as after a repeated add. So this compares names,
        but only those that the deltas can add or delete: a large channel costs no more.
        """
        affected: defaultdict[str, set[str]] = defaultdict(set)
        for delta in deltas:
            covered = self._members.delta(delta.owner, delta.ranges)
            for channel, clients in (*delta.entries.items(), *covered.entries.items()):
                affected[channel].update(clients)
        before = {channel: self._view(channel, names) for channel, names in affected.items()}
        is_new = self._apply(deltas)
        return is_new, [
            channel
            for channel, names in affected.items()
            if self._view(channel, names) != before[channel]
        ]

    def _view(self, channel: str, names: set[str]) -> set[str] | None:
        """Return those of `names` that are clients of `channel`, or None if it is not listed."""
        tables = self._members.by_owner(channel).values()
        if not tables:
            return None
        present = set[str]().union(*[clients.keys() & names for clients in tables])
        present.discard(DECLARATION)
        return present

    def _finish_merge(self) -> None:
        """Complete a merge that a KeyboardInterrupt has ended, or whose thread a fork has lost.

        Otherwise, half of a repeated add would be a deletion.
        """
        self._members.repair(self._unmerged[0].owner)
        self._apply(self._unmerged)


def _abbreviate(names: Sequence[str], describe: Callable[[str], str]) -> str:
    parts = [describe(name) for name in names[:_REPR_NAMES_MAX]]
    if len(names) > _REPR_NAMES_MAX:
        parts.append(f"... {len(names) - _REPR_NAMES_MAX:,} more")
    return "{" + ", ".join(parts) + "}"


_maps: Final[WeakValueDictionary[int, ChannelMap]] = WeakValueDictionary()


def _restart_maps() -> None:
    for inherited in _maps.values():
        inherited._start_in_process()  # noqa: SLF001  (a class of this module)


after_fork_in_child(_restart_maps)
