"""The presence list of one topic, in the format of the npm package `phoenix`.

Each browser connection is a member of the topic's channel. Its metadata is
`{"key": the id of the user, "meta": what other browsers see}`; an invisible user has no `meta`.
Browsers get the whole list once, as `presence_state`, and then each change as `presence_diff`:

    presence_state   {"ann": {"metas": [{"name": "Ann", "phx_ref": "..."}]}}
    presence_diff    {"joins": a list in that format, "leaves": another}

`phx_ref` identifies one entry of `metas`, and changes with each update.
"""

from collections.abc import Callable, Hashable, Iterable
from typing import Any, Final, NamedTuple

from crdtpubsub import Change, Member, NodeId, PayloadError, Snapshot
from crdtpubsub.asgi.frames import json_of

MemberId = tuple[NodeId, str]


class Person(NamedTuple):
    """The user that the metadata of a member describes."""

    key: str
    meta: dict[str, Any]


def person_of(member: Member) -> Person | None:
    """Return the user of this member, or None if it is invisible, or is not a user."""
    found = _meta_of(member)
    key = found.get("key")
    meta = found.get("meta")
    return Person(key, meta) if isinstance(key, str) and isinstance(meta, dict) else None


def identity_of(member: Member) -> Hashable:
    """Return what a member shares with the one that returns after a reload: the user's key.

    This is the `key=` of a watch with a grace period, which omits a leave if a member with the same
    key joins in time. An invisible member must not count as such a rejoin, so it gets a unique key.
    """
    person = person_of(member)
    return (member.node, member.id) if person is None else person.key


def key_of(member: Member) -> str | None:
    """Return the key of the user, also of an invisible one, or None."""
    key = _meta_of(member).get("key")
    return key if isinstance(key, str) else None


def _meta_of(member: Member) -> dict[Any, Any]:
    try:
        found = member.meta
    except PayloadError:
        return {}
    return found if isinstance(found, dict) else {}


class _EncodedPerson(NamedTuple):
    key: str
    text: str  # the metadata with its `phx_ref`, as JSON


class People:
    """The presence list of a topic, which turns membership changes into diffs."""

    def __init__(self, watch_key: Callable[[Member], Hashable] | None) -> None:
        """Create an empty list. `watch_key` is the `key=` of the watch that feeds `apply`."""
        self._watch_key = watch_key
        self._entries: Final[dict[Hashable, _EncodedPerson]] = {}

    def _slot(self, member: Member) -> Hashable:
        """Return the index of a member in `_entries`.

        It includes the watch key. If that changes, the watch treats the member as two: the old one
        is listed until its grace period ends, beside the new one.
        """
        watch_key = None if self._watch_key is None else self._watch_key(member)
        return member.node, member.id, watch_key

    def apply(self, item: Snapshot | Change) -> str | None:
        """Change the list, and return the payload of `presence_diff`, or None if nothing changed.

        An update is a join of the new entry and a leave of the old one. The client handles the
        joins first, so that the user is never absent.
        """
        if isinstance(item, Snapshot):
            present = {self._slot(member) for member in item.members}
            left = [slot for slot in self._entries if slot not in present]
            changed: Iterable[Member] = item.members
        else:
            # A `superseded` member is gone too, but was not the last connection of its user.
            left = [self._slot(member) for member in (*item.left, *item.superseded)]
            changed = (*item.joined, *item.updated)
        joins = []
        leaves = [self._entries.pop(slot, None) for slot in left]
        for member in changed:
            slot = self._slot(member)
            old = self._entries.get(slot)
            new = _entry_of(member)
            if old == new:
                continue
            leaves.append(old)
            if new is None:  # browsers can no longer see this member
                del self._entries[slot]
            else:
                self._entries[slot] = new
                joins.append(new)
        gone = [entry for entry in leaves if entry is not None]
        if not joins and not gone:
            return None
        return f'{{"joins":{_by_key(joins)},"leaves":{_by_key(gone)}}}'

    def state(self) -> str:
        """Return the payload of `presence_state`."""
        return _by_key(self._entries.values())


def _entry_of(member: Member) -> _EncodedPerson | None:
    if (person := person_of(member)) is None:
        return None
    try:
        return _EncodedPerson(person.key, json_of({**person.meta, "phx_ref": member.ref}))
    except TypeError, ValueError, RecursionError:  # the metadata is not JSON: bytes, say
        return None


def _by_key(entries: Iterable[_EncodedPerson]) -> str:
    """Return JSON such as `{"ann":{"metas":[{...},{...}]}}`, with a meta for each connection."""
    metas: dict[str, list[str]] = {}
    for key, text in entries:
        metas.setdefault(key, []).append(text)
    people = [f'{json_of(key)}:{{"metas":[{",".join(some)}]}}' for key, some in metas.items()]
    return f"{{{','.join(people)}}}"
