"""`Token`: the membership changes of a node, small enough to send to another node.

A token names changes by sequence number and version, and carries no members. The changes travel
separately; `seen` tests whether they have all reached a member set.

A token has a *part*, a `Writes`, for each owner: the node whose members have changed. Its ranges
are flat tuples with two numbers for each range, so `(10, 12)` is the sequence numbers 10 and 11.

A part can name joins in two ways. `top` names all joins of the owner below that number, and only
makes a node wait for them. `written` names single ranges, and a message with the token can carry
those joins, as it can the removals and updates. For example, a token for one new member can have
`top=1`, which names no join, and `written=(10, 11)`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from crdtpubsub._crdt.intervals import EMPTY, Ranges, difference, from_seqs, is_ranges, union
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._util.pickles import pickled_by_name
from crdtpubsub.errors import ConfigError, short_repr
from crdtpubsub.names import NodeId, is_name

TOKEN_NUMBERS_MAX: Final = 2048
"""Range bounds, sequence numbers and versions per token: 16 kB on the wire, 32 kB as text."""

_VERSION: Final = "crdtpubsub-token-1"
"""The start of the text form, `version|part|part||scope`. `_text` writes a part."""

_NODE_ID_BYTES: Final = 16
_NUMBER_MAX: Final = 2**62 + 1  # the highest number in the text form; a range's end is exclusive


@pickled_by_name
@dataclass(frozen=True, slots=True)
class Writes:
    """The changes to the members of one node.

    Attributes:
        owner: the node that owns the members.
        top: all sequence numbers below this one must be seen; 1 asks for nothing.
        written: the sequence numbers that were joined.
        removed: the sequence numbers that were removed.
        updates: `(seq, version)` of the updated memberships, in ascending order.
    """

    owner: NodeId
    top: int
    written: Ranges
    removed: Ranges
    updates: tuple[tuple[int, int], ...]

    @property
    def only_removes(self) -> bool:
        """Whether these changes include no join and no update."""
        return self.top <= 1 and not self.written and not self.updates

    @property
    def seqs(self) -> Ranges:
        """The sequence numbers that were joined, removed or updated."""
        updated = from_seqs(seq for seq, _ in self.updates)
        return union(union(self.written, self.removed), updated)


@dataclass(frozen=True, slots=True)
class Token:
    """The membership changes of a node, from `Node.token`.

    `str(token)` can be sent in any message, header or cookie, and `Token.parse` parses it on
    another node. A node has *seen* a token when it knows every join and every removal in it, and
    each update in it or a later one (or the removal of that member).

    Attributes:
        scope: the name of the scope to which the changes belong.
        writes: the changes, grouped by the node of the affected members.
    """

    scope: str
    writes: tuple[Writes, ...]

    def __str__(self) -> str:
        return "|".join([_VERSION, *map(_text, self.writes), "", self.scope])

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the string form of a token.

        Args:
            text: the result of `str(token)`, up to 32 kB. Untrusted input is safe.

        Raises:
            ConfigError: `text` is not a valid token.
        """
        try:
            if not isinstance(text, str):
                raise ValueError(text)  # noqa: TRY301, TRY004
            body, _, scope = text.partition("||")
            version, *parts = body.split("|")
            if version != _VERSION or not is_name(scope):
                raise ValueError(version)  # noqa: TRY301
            token = cls(scope, tuple([_parsed(part) for part in parts if part]))
        except ValueError:
            raise ConfigError(
                f"text must be the result of str(node.token()), got {short_repr(text)}"
            ) from None
        if numbers(token.writes) > TOKEN_NUMBERS_MAX:
            raise ConfigError(f"a token must have at most {TOKEN_NUMBERS_MAX} numbers")
        return token


def numbers(writes: tuple[Writes, ...]) -> int:
    """Return the size of the writes, as `TOKEN_NUMBERS_MAX` counts it."""
    return sum([len(w.written) + len(w.removed) + 2 * len(w.updates) for w in writes])


def combined(writes: Iterable[Writes]) -> tuple[Writes, ...]:
    """Return the same changes as one part for each owner."""
    by_owner: dict[NodeId, Writes] = {}
    for part in writes:
        other = by_owner.setdefault(part.owner, part)
        if other is part:
            continue  # the first part of this owner
        # After sorting, the dict keeps the highest version of each seq.
        latest_updates = dict(sorted(part.updates + other.updates))
        by_owner[part.owner] = Writes(
            part.owner,
            max(part.top, other.top),
            union(part.written, other.written),
            union(part.removed, other.removed),
            tuple(latest_updates.items()),
        )
    return tuple([part for _, part in sorted(by_owner.items())])


def merged(earlier: Token, later: Token) -> Token:
    """Return a token with the changes of both tokens.

    If they exceed `TOKEN_NUMBERS_MAX`, the result omits changes of `earlier`: first those of the
    owners that `later` names too, and if that is not enough, all of them.
    """
    parts = (*earlier.writes, *later.writes)
    all_changes = combined(parts)
    if numbers(all_changes) <= TOKEN_NUMBERS_MAX:
        return Token(later.scope, all_changes)
    later_by_owner = {part.owner: part for part in parts}
    later_parts = tuple(later_by_owner.values())
    if numbers(later_parts) <= TOKEN_NUMBERS_MAX:
        return Token(later.scope, later_parts)
    return Token(later.scope, later.writes)


def split(writes: tuple[Writes, ...]) -> list[tuple[Writes, ...]]:
    """Cut any number of removals and updates into pieces that each fit into a token."""
    if numbers(writes) <= TOKEN_NUMBERS_MAX:
        return [writes]
    pieces: list[list[Writes]] = []
    room = 0  # in the last piece
    # A cut has up to `step` removed ranges and `step` updates, each of which takes two numbers.
    # Every cut also repeats the part's `written`, and the `- 2` leaves 8 numbers for that.
    step = TOKEN_NUMBERS_MAX // 4 - 2
    for part in writes:
        removed_ranges = len(part.removed) // 2
        items = max(removed_ranges, len(part.updates), 1)  # a part with only joins is a cut too
        for at in range(0, items, step):
            removed = part.removed[2 * at : 2 * (at + step)]
            updates = part.updates[at : at + step]
            cut = Writes(part.owner, part.top, part.written, removed, updates)
            size = numbers((cut,))
            if size >= room:
                pieces.append([])
                room = TOKEN_NUMBERS_MAX
            pieces[-1].append(cut)
            room -= size
    return [*map(tuple, pieces)]


def seen(writes: tuple[Writes, ...], members: MemberSet) -> bool:
    """Return whether the member set reflects all the writes.

    An unknown owner has no visible members, so removals of its members count as seen.
    """
    return all(_seen(part, members) for part in writes)


def _seen(part: Writes, members: MemberSet) -> bool:
    owner = part.owner
    if not members.holds(owner):  # the owner is unknown here
        return part.only_removes
    below_top = (1, part.top) if part.top > 1 else EMPTY
    needed = union(below_top, part.seqs)
    if difference(needed, members.seen(owner)):  # a needed sequence number has not arrived
        return False
    # With `live_max=0`, `prefix` returns the ranges up to their first live member, so it returns
    # them whole only if none is live. Stopping there matters, since one range may name all members.
    if part.removed and members.prefix(owner, part.removed, live_max=0) != part.removed:
        return False  # a removed member is still live here
    if not part.updates:
        return True
    _, versions = members.live(owner, from_seqs(seq for seq, _ in part.updates))  # by seq
    # A member that is not live was removed, which supersedes its update.
    return all(versions.get(seq, version) >= version for seq, version in part.updates)


def _text(part: Writes) -> str:
    """Return `owner,top,written,removed,updates`, such as `3fa9...,12,10.12,4.5,7-2.9-1`."""
    written = ".".join(map(str, part.written))
    removed = ".".join(map(str, part.removed))
    updates = ".".join(f"{seq}-{version}" for seq, version in part.updates)
    return f"{part.owner},{part.top},{written},{removed},{updates}"


def _parsed(text: str) -> Writes:
    """Reverse `_text`. Any malformed text raises `ValueError`."""
    owner, top_text, written_text, removed_text, updates_text = text.split(",")
    # Check both lengths, because `fromhex` skips whitespace.
    if len(bytes.fromhex(owner)) != _NODE_ID_BYTES or len(owner) != 2 * _NODE_ID_BYTES:
        raise ValueError(owner)
    top = int(top_text)
    written = tuple([int(bound) for bound in written_text.split(".") if bound])
    removed = tuple([int(bound) for bound in removed_text.split(".") if bound])
    pairs = [pair.split("-") for pair in updates_text.split(".") if pair]
    updates = tuple([(int(seq), int(version)) for seq, version in pairs])

    all_numbers = (top, *written, *removed, *[number for pair in updates for number in pair])
    if not all(0 < number <= _NUMBER_MAX for number in all_numbers):
        raise ValueError(all_numbers)
    updated_seqs = [seq for seq, _ in updates]
    are_ascending = sorted(set(updated_seqs)) == updated_seqs
    if not (is_ranges(written) and is_ranges(removed) and are_ascending):
        raise ValueError(text)
    return Writes(NodeId(owner.lower()), top, written, removed, updates)
