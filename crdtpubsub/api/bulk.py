"""Bulk joins and leaves: validate all memberships first, then apply them in batches.

Each batch takes the lock once. Other tasks and threads run between batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

from crdtpubsub.concurrency.waits import yield_gil
from crdtpubsub.crdt.intervals import Ranges, from_seqs
from crdtpubsub.errors import ConfigError, short_repr
from crdtpubsub.names import NodeId, check_channel

T = TypeVar("T")

_BATCHES_PER_YIELD: Final = 4
"""Batches validated between two yields: validating is four times as fast as applying."""

_PAIRS: Final = "memberships must be pairs such as [(channel, client), ...]"


def batch_seqs(
    seqs: Iterable[tuple[NodeId, list[int]]], batch_size: int
) -> Iterator[list[tuple[NodeId, Ranges]]]:
    """Yield the sequence numbers as ranges, sorted by owner, at most `batch_size` at a time."""
    part: list[tuple[NodeId, Ranges]] = []
    free = batch_size
    for owner, owner_seqs in sorted(seqs):
        owner_seqs.sort()
        for at in range(0, len(owner_seqs), batch_size):
            batch = owner_seqs[at : at + batch_size]
            if len(batch) > free:
                yield part
                part, free = [], batch_size
            part.append((owner, from_seqs(batch)))
            free -= len(batch)
    if part:
        yield part


def pairs_of(memberships: Iterable[T]) -> Iterator[T]:
    """Return an iterator over `memberships`; raise `ConfigError` if it is not iterable."""
    given: object = memberships
    if not isinstance(given, Iterable):
        raise ConfigError(f"{_PAIRS}, got {short_repr(given)}")
    return iter(memberships)


async def in_batches(
    memberships: Iterable[tuple[str, T]],
    check: Callable[[Iterable[T]], object],
    do: Callable[[Iterable[tuple[str, T]]], int],
    *,
    batch_size: int,
) -> int:
    """Run `check` on all clients, then `do` on each batch; return the sum of its results.

    Raises:
        ConfigError: an item is not a pair of channel and client; nothing was done.
        InvalidNameError: a channel name is not valid; nothing was done.
    """
    pairs = pairs_of(memberships)
    # Two tuples per batch instead of one per membership keep garbage collection cheap.
    batches: list[tuple[tuple[str, ...], tuple[T, ...]]] = []
    while batch := list(islice(pairs, batch_size)):
        if batches and len(batches) % _BATCHES_PER_YIELD == 0:
            await yield_gil()
        try:
            channels, clients = zip(*batch, strict=True)
        except (TypeError, ValueError):
            raise ConfigError(f"{_PAIRS}, got {short_repr(batch)}") from None
        before = None
        for channel in channels:
            if channel != before:
                before = check_channel(channel)
        check(clients)
        batches.append((channels, clients))
    done = 0
    for number, (channels, clients) in enumerate(batches):
        if number:
            await yield_gil()
        done += do(zip(channels, clients, strict=True))
    return done
