"""Bugs that a child can plant in its own process, to show that `tests.chaos.gaps` can fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from unittest.mock import patch

from crdtpubsub import Exit, Message
from crdtpubsub.runtime.clients.gaps import GapMailbox


def _never_marked() -> None:
    patch.object(GapMailbox, "put_gap", lambda _self: None).start()


def _marked_late() -> None:
    put_gap, take_many = GapMailbox.put_gap, GapMailbox.take_many
    postponed: dict[int, int] = {}  # id of a mailbox -> messages to read before its mark

    def postpone(self: GapMailbox) -> None:
        postponed[id(self)] = 20

    def take_and_mark(self: GapMailbox, at_most: int) -> list[Message | Exit]:
        items = take_many(self, at_most)
        if id(self) in postponed:
            postponed[id(self)] -= len(items)
            if postponed[id(self)] <= 0:
                del postponed[id(self)]
                put_gap(self)
        return items

    patch.multiple(GapMailbox, put_gap=postpone, take_many=take_and_mark).start()


PLANTED: Final[dict[str, Callable[[], None]]] = {
    "a gap is never marked": _never_marked,
    "a gap is marked behind later messages": _marked_late,
}
