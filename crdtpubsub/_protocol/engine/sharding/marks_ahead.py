"""The marks of the joins that have overtaken their owner's backlog of messages.

They are kept apart from the announced marks. The version of those also covers leaves and updates,
so it must not rise before these arrive. A mark is dropped here once that version covers its join.
"""

from collections.abc import Iterable
from typing import Final

from crdtpubsub.names import NodeId

MARKS_MAX: Final = 65_536
"""Beyond this many marks of one owner, its further joins wait for their turn."""


class MarksAhead:
    def __init__(self) -> None:
        self._versions: dict[NodeId, dict[int, int]] = {}  # owner -> mark -> the covering version
        self._known_below: dict[NodeId, int] = {}

    def __bool__(self) -> bool:
        return bool(self._versions)

    def known_below(self, owner: NodeId) -> int:
        """Return the sequence number after the owner's last join that has overtaken, or 1."""
        return self._known_below.get(owner, 1)

    def owners(self, mark: int) -> list[NodeId]:
        return [owner for owner, versions in self._versions.items() if mark in versions]

    def has_room(self, owner: NodeId) -> bool:
        return len(self._versions.get(owner, ())) < MARKS_MAX

    def add(self, owner: NodeId, marks: Iterable[int], version: int) -> None:
        """Record the marks of all joins from `known_below` to below `version`."""
        self._versions.setdefault(owner, {}).update(dict.fromkeys(marks, version))
        self._known_below[owner] = version

    def on_announced(self, owner: NodeId, version: int) -> None:
        if (versions := self._versions.get(owner)) is None:
            return
        if later := {mark: covering for mark, covering in versions.items() if covering > version}:
            self._versions[owner] = later
        else:
            del self._versions[owner]

    def forget(self, owner: NodeId) -> None:
        self._known_below.pop(owner, None)
        self._versions.pop(owner, None)
