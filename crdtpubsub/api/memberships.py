"""Memberships by the thousand: all are read and checked first, and then done, in bites.

A bite is what fits into one hold of the lock. Between two of them others have their turn: the tasks
of this event loop, and whoever waits for the lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

from crdtpubsub.concurrency.waits import give_way
from crdtpubsub.crdt.intervals import Ranges, from_seqs
from crdtpubsub.errors import ConfigError, shown
from crdtpubsub.names import NodeId, check_channel

__all__ = ["in_batches", "parts"]

T = TypeVar("T")

_READ_AT_ONCE: Final = 4
"""To look at a bite takes a quarter of the time that it takes to do it."""

_PAIRS: Final = "memberships must be pairs such as [(channel, client), ...]"


def parts(
    seqs: Iterable[tuple[NodeId, list[int]]], batch_size: int
) -> Iterator[list[tuple[NodeId, Ranges]]]:
    """All of these births, by owner and rising, at most `batch_size` at a time."""
    part: list[tuple[NodeId, Ranges]] = []
    room = batch_size
    for owner, theirs in sorted(seqs):
        theirs.sort()
        for at in range(0, len(theirs), batch_size):
            some = theirs[at : at + batch_size]
            if len(some) > room:
                yield part
                part, room = [], batch_size
            part.append((owner, from_seqs(some)))
            room -= len(some)
    if part:
        yield part


async def in_batches(
    memberships: Iterable[tuple[str, T]],
    check: Callable[[Iterable[T]], object],
    do: Callable[[Iterable[tuple[str, T]]], int],
    *,
    batch_size: int,
) -> int:
    """`do` them all, `batch_size` at a time, once `check` has seen them; the sum of its answers.

    Raises:
        ConfigError: not pairs of a channel and somebody; nothing was done.
        InvalidNameError: a channel has no name; the same.
    """
    said: object = memberships
    if not isinstance(said, Iterable):
        raise ConfigError(f"{_PAIRS}, got {shown(said)}")
    rows = iter(memberships)
    # Two tuples a bite, and not one a membership: the garbage collector goes through them all.
    bites: list[tuple[tuple[str, ...], tuple[T, ...]]] = []
    while some := list(islice(rows, batch_size)):
        if bites and len(bites) % _READ_AT_ONCE == 0:
            await give_way()
        try:
            channels, whom = zip(*some, strict=True)
        except (TypeError, ValueError):
            raise ConfigError(f"{_PAIRS}, got {shown(some)}") from None
        before = None
        for channel in channels:
            if channel != before:
                before = check_channel(channel)
        check(whom)
        bites.append((channels, whom))
    done = 0
    for number, (channels, whom) in enumerate(bites):
        if number:
            await give_way()
        done += do(zip(channels, whom, strict=True))
    return done
