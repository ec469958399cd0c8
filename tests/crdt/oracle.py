"""The reference model: a textbook OR-set that keeps every add and every tombstone for ever.

The model shares no logic with `crdtpubsub._crdt`, and has no ranges, index or checksums. A message
between two models is a `Meaning`: three plain sets about one owner.

One rule is added to the textbook. An owner issues a client's second seq only after the first was
removed, so of several live seqs of one (owner, channel, client) only the largest survives.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from crdtpubsub._crdt.delta import Extra, Traits
from crdtpubsub.names import NodeId

Add = tuple[NodeId, int, str, str]  # owner, seq, channel, client
Tomb = tuple[NodeId, int]
Version = tuple[NodeId, int, Extra]  # owner, seq, extra
Shown = tuple[NodeId, str, str, int, Extra]


@dataclass(frozen=True)
class Meaning:
    """The content of a message about `owner`, in terms of the model."""

    owner: NodeId
    adds: frozenset[Add] = frozenset()
    tombs: frozenset[Tomb] = frozenset()
    versions: frozenset[Version] = frozenset()

    def cut(self, seqs: Iterable[int]) -> Meaning:
        """Return this message restricted to `seqs`."""
        kept = set(seqs)
        return Meaning(
            self.owner,
            frozenset(a for a in self.adds if a[1] in kept),
            frozenset(t for t in self.tombs if t[1] in kept),
            frozenset(v for v in self.versions if v[1] in kept),
        )


class Textbook:
    """An add-wins set with tombstones, of one replica."""

    def __init__(self, me: NodeId, owners: Iterable[NodeId] = ()) -> None:
        self.me = me
        self.owners = {me, *owners}
        self.adds: set[Add] = set()
        self.tombs: set[Tomb] = set()
        self.versions: set[Version] = set()

    # -------------------------------------------------------------- reading

    def live(self, owner: NodeId) -> dict[int, tuple[str, str]]:
        """Return seq -> (channel, client) of the adds without a tombstone."""
        return {
            b: (ch, cl) for o, b, ch, cl in self.adds if o == owner and (o, b) not in self.tombs
        }

    def extra(self, owner: NodeId, seq: int) -> Extra:
        """Return the extra with the highest version."""
        return max((v[2] for v in self.versions if v[:2] == (owner, seq)), key=lambda x: x.version)

    def known(self, owner: NodeId) -> set[int]:
        """Return every seq that was added or removed."""
        return {a[1] for a in self.adds if a[0] == owner} | {
            t[1] for t in self.tombs if t[0] == owner
        }

    def shown(self) -> set[Shown]:
        """Return the live entries of all known owners, declarations included."""
        return {
            (o, ch, cl, b, self.extra(o, b))
            for o in self.owners
            for b, (ch, cl) in self.live(o).items()
        }

    # -------------------------------------------------------------- writing

    def join(
        self, channel: str, client: str, group: str, meta: bytes | None, traits: Traits
    ) -> Meaning:
        """Add a member, or raise the version of a live one."""
        for seq, key in self.live(self.me).items():
            if key == (channel, client):
                old = self.extra(self.me, seq)
                if meta is None or not old.traits.visible:
                    meta = old.meta
                if (group or old.group, meta) == (old.group, old.meta):
                    return Meaning(self.me)
                extra = Extra(old.version + 1, group or old.group, meta, old.traits)
                break
        else:
            seq = max(self.known(self.me), default=0) + 1
            extra = Extra(0, group, meta or b"", traits)
        meaning = Meaning(
            self.me,
            frozenset({(self.me, seq, channel, client)}),
            frozenset(),
            frozenset({(self.me, seq, extra)}),
        )
        self.merge(meaning)
        return meaning

    def remove(self, owner: NodeId, seqs: Iterable[int]) -> Meaning:
        """Add tombstones for those of `seqs` that are live here."""
        live = self.live(owner) if owner in self.owners else {}
        meaning = Meaning(owner, tombs=frozenset((owner, b) for b in seqs if b in live))
        self.merge(meaning)
        return meaning

    def merge(self, meaning: Meaning) -> None:
        """Merge by union, then keep only the largest seq of each client."""
        owner = meaning.owner
        if owner not in self.owners:
            return
        self.adds |= meaning.adds
        self.tombs |= meaning.tombs
        self.versions |= meaning.versions
        live = self.live(owner)
        for seq, key in live.items():
            if any(key == other and seq < larger for larger, other in live.items()):
                self.tombs.add((owner, seq))

    def forget(self, owner: NodeId) -> None:
        """Drop all state of `owner`."""
        self.owners.discard(owner)
        self.adds = {a for a in self.adds if a[0] != owner}
        self.tombs = {t for t in self.tombs if t[0] != owner}
        self.versions = {v for v in self.versions if v[0] != owner}

    # -------------------------------------------------------------- sending

    def send(self, owner: NodeId, seqs: Iterable[int]) -> Meaning:
        """Return the message about `seqs`: the live entries, and tombstones for the rest."""
        asked, live = set(seqs), self.live(owner)
        return Meaning(
            owner,
            frozenset(a for a in self.adds if a[0] == owner and a[1] in asked & live.keys()),
            frozenset(t for t in self.tombs if t[0] == owner and t[1] in asked),
            frozenset(v for v in self.versions if v[0] == owner and v[1] in asked & live.keys()),
        )
