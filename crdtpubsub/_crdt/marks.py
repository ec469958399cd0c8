"""Interest marks: 4 bytes for each channel in which a node has members.

A mark is a hash of the channel name. After a collision, a publication goes to a node without
members in the channel, which drops it. `OwnMarks` holds the marks of this node, `MarkTable` those
of its peers. The *owner* of a mark is the node that has announced it. The table identifies each
owner by a small *number*, which its caller assigns.
"""

from array import array
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from sys import byteorder
from typing import Final

MARK_BYTES: Final = 4

# The two parts of an entry of a `MarkTable`.
_NUMBER_BITS: Final = 14
_REST_BITS: Final = 18
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_REST_MASK: Final = (1 << _REST_BITS) - 1

ARRAYS: Final = 1 << (32 - _REST_BITS)
"""Arrays in a table. With 10 million marks each has 600 entries: a lookup takes 2 us, an insert
1 us."""

NUMBERS_MAX: Final = 1 << _NUMBER_BITS
"""How many owners a table can tell apart."""

LOG_MAX: Final = 4096
"""How many changes of its marks a node remembers. A peer that lacks more gets all marks."""

MEMBERS: Final = 1
GROUPS: Final = 2
DECLARED: Final = 4
"""The kinds of marks, as bits: for members without a queue group, with one, and `add_channel`."""

_PERSONS: Final = {MEMBERS: b"", GROUPS: b"queue group", DECLARED: b"declared"}
"""Kind -> the personalisation string of BLAKE2b, which gives each kind its own hash function."""


def marks_scope(scope: str) -> str:
    """Return the second name of a sharded scope.

    A *full* node has the scope open without sharding, and lists only its plain name in its node
    info. A sharded node also lists this name, and addresses its records about marks to it. A node
    therefore knows which peers are sharded before they send marks, and full nodes never get these
    records.
    """
    return f"marks:{blake2b(scope.encode(), digest_size=16).hexdigest()}"


def mark_of(channel: str, kind: int = MEMBERS) -> int:
    hashed = blake2b(channel.encode(), digest_size=MARK_BYTES, person=_PERSONS[kind])
    return int.from_bytes(hashed.digest())


def marks_of(channel: str) -> list[int]:
    """Return the channel's marks of all kinds."""
    return [mark_of(channel, kind) for kind in _PERSONS]


PATTERNS: Final = mark_of("")
"""The mark of a node with pattern subscriptions, which may match any channel. It is the hash of the
empty name, which no channel has."""


class MarkTable:
    """Mark -> numbers of the owners that have it.

    The first 14 bits of a mark choose a sorted array of 32-bit entries. An entry has the *rest* of
    the mark, and below it the owner's number, so the entries of one mark are adjacent:

        mark     | array (14 bits) | rest (18 bits) |
        entry                      | rest (18 bits) | owner's number (14 bits) |

    So ten million marks take 54 MB, where a dict of lists takes a gigabyte.
    """

    __slots__ = ("_arrays",)

    def __init__(self) -> None:
        self._arrays: list[array[int] | None] = [None] * ARRAYS

    def __len__(self) -> int:
        return sum(map(len, filter(None, self._arrays)))

    def owners(self, mark: int) -> list[int]:
        """Return the numbers of the owners that have `mark`, in ascending order."""
        entries = self._arrays[mark >> _REST_BITS]
        if entries is None:
            return []
        lowest_entry = (mark & _REST_MASK) << _NUMBER_BITS  # that of the owner with number 0
        at = bisect_left(entries, lowest_entry)
        end = len(entries)
        found: list[int] = []
        while at < end:
            number = entries[at] - lowest_entry
            if number > _NUMBER_MASK:
                break  # an entry of the next mark
            found.append(number)
            at += 1
        return found

    def add(self, mark: int, number: int) -> bool:
        """Record that owner `number` has `mark`; return whether the entry is new."""
        index = mark >> _REST_BITS
        entry = (mark & _REST_MASK) << _NUMBER_BITS | number
        entries = self._arrays[index]
        if entries is None:
            self._arrays[index] = array("I", (entry,))
        else:
            at = bisect_left(entries, entry)
            if at < len(entries) and entries[at] == entry:
                return False
            entries.insert(at, entry)
        return True

    def add_all(self, marks: Iterable[int], number: int) -> int:
        """Add ascending marks that are all new for this owner; return how many were added.

        A mark costs half as much as with `add`, which matters when a starting node loads all marks.
        """
        arrays = self._arrays
        previous = -1
        count = 0
        for mark in marks:
            if mark <= previous:
                continue  # a peer has sent a duplicate, or an unsorted list
            previous = mark
            count += 1
            entry = (mark & _REST_MASK) << _NUMBER_BITS | number
            entries = arrays[mark >> _REST_BITS]
            if entries is None:
                arrays[mark >> _REST_BITS] = array("I", (entry,))
            else:
                insort(entries, entry)
        return count

    def discard(self, mark: int, number: int) -> bool:
        """Remove the owner's mark; return whether it was present."""
        index = mark >> _REST_BITS
        entry = (mark & _REST_MASK) << _NUMBER_BITS | number
        entries = self._arrays[index]
        if entries is None:
            return False
        at = bisect_left(entries, entry)
        if at == len(entries) or entries[at] != entry:
            return False
        del entries[at]
        if not entries:
            self._arrays[index] = None
        return True

    def sweep(self, numbers: frozenset[int], first: int, entries_max: int) -> int:
        """Drop the entries of these owners, starting at array `first`.

        Stop after about `entries_max` entries. Return the array to resume at, or `ARRAYS` if done.
        """
        scanned = 0
        for index in range(first, ARRAYS):
            if (entries := self._arrays[index]) is None:
                continue
            if scanned >= entries_max:
                return index
            scanned += len(entries)
            kept = array("I", [x for x in entries if (x & _NUMBER_MASK) not in numbers])
            if len(kept) < len(entries):
                self._arrays[index] = kept or None
        return ARRAYS


class OwnMarks:
    """The marks of this node, and which of them changed lately.

    The caller chooses the *version*, which rises with each change. `sum` is a checksum that peers
    compare. The marks are hashes already, so it simply adds them up.
    """

    __slots__ = ("_channels", "_counts", "_log", "_log_from", "sum", "version")

    def __init__(self, version: int = 1) -> None:
        self.version = version
        self.sum = 0
        self._channels: dict[str, int] = {}  # channel -> its `kinds`
        self._counts: dict[int, int] = {}  # mark -> number of local channels; hashes may collide
        self._log: deque[tuple[int, int]] = deque()  # (version, mark), rising
        self._log_from = version  # changes after this version are in the log

    def __len__(self) -> int:
        return len(self._counts)

    def kinds(self, channel: str) -> int:
        """Return the bits of the kinds of marks that the channel has."""
        return self._channels.get(channel, 0)

    def channels(self) -> Iterable[str]:
        """Return the channels that are marked. A live view."""
        return self._channels.keys()

    def put(self, channel: str, kinds: int, version: int) -> None:
        """Set the channel's `kinds`. `version` must exceed every announced version."""
        before = self._channels.pop(channel, 0)
        if kinds:
            self._channels[channel] = kinds
        added = kinds & ~before
        removed = before & ~kinds
        for kind in _PERSONS:
            if added & kind:
                self._add(mark_of(channel, kind), version)
            elif removed & kind:
                self._discard(mark_of(channel, kind), version)

    def _add(self, mark: int, version: int) -> None:
        count = self._counts[mark] = self._counts.get(mark, 0) + 1
        if count == 1:
            self.sum += mark
            self._log_change(mark, version)

    def _discard(self, mark: int, version: int) -> None:
        count = self._counts[mark] - 1
        if count:
            self._counts[mark] = count
            return
        del self._counts[mark]
        self.sum -= mark
        self._log_change(mark, version)

    def _log_change(self, mark: int, version: int) -> None:
        self.version = version
        self._log.append((version, mark))
        while len(self._log) > LOG_MAX:
            self._log_from, _ = self._log.popleft()

    def since(self, version: int) -> tuple[int, bytes, bytes]:
        """Return `(since, present, absent)` for all marks that have changed after `version`.

        A mark that was added and removed again is in `absent` too, because the peer may have
        received the addition meanwhile. If the log does not reach back to `version`, `since` is 0
        and `present` has all marks.
        """
        if version < self._log_from:
            return 0, pack_marks(self._counts), b""
        touched: dict[int, None] = {}
        for changed_in, mark in reversed(self._log):
            if changed_in <= version:
                break
            touched[mark] = None
        present = [mark for mark in touched if mark in self._counts]
        absent = [mark for mark in touched if mark not in self._counts]
        return version, pack_marks(present), pack_marks(absent)


def pack_marks(marks: Iterable[int]) -> bytes:
    """Pack marks for the wire: 4 bytes each, big endian, ascending."""
    packed = array("I", sorted(marks))
    if byteorder == "little":
        packed.byteswap()
    return packed.tobytes()


def read_marks(packed: bytes) -> Sequence[int]:
    marks = array("I", packed)
    if byteorder == "little":
        marks.byteswap()
    return marks
