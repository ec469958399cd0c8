"""Bulk joins and leaves: validate all memberships first, then apply them in batches.

Each batch takes the lock once. Other tasks and threads run between batches.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from crdtpubsub._util.concurrency.conditions import yield_gil
from crdtpubsub.errors import ConfigError, short_repr
from crdtpubsub.names import check_channel

_BATCHES_PER_YIELD: Final = 4
"""Batches validated between two yields: validating is four times as fast as applying."""

_PAIRS: Final = "memberships must be pairs such as [(channel, client), ...]"


async def in_batches[T](
    memberships: Iterable[tuple[str, T]],
    check: Callable[[Sequence[str], Sequence[T]], object],
    do: Callable[[Iterable[tuple[str, T]]], int],
    *,
    batch_size: int,
) -> int:
    """Run `check` on all batches, then `do` on each; return the sum of its results.

    Raises:
        ConfigError: an item is not a pair of channel and client; nothing was done.
        InvalidNameError: a channel name is not valid; nothing was done.
    """
    given: object = memberships  # a caller may ignore the annotation
    if not isinstance(given, Iterable):
        raise ConfigError(f"{_PAIRS}, got {short_repr(given)}")
    pairs = iter(memberships)
    # Each batch is stored as a tuple of channels and a tuple of clients. Keeping one pair for each
    # membership would give the garbage collector far more objects to scan.
    batches: list[tuple[tuple[str, ...], tuple[T, ...]]] = []
    while batch := list(islice(pairs, batch_size)):
        if batches and len(batches) % _BATCHES_PER_YIELD == 0:
            await yield_gil()
        try:
            channels, clients = zip(*batch, strict=True)
        except TypeError, ValueError:
            raise ConfigError(f"{_PAIRS}, got {short_repr(batch)}") from None
        last_checked = check_channel(channels[0])  # most batches repeat one channel
        for channel in channels:
            if channel != last_checked:
                last_checked = check_channel(channel)
        check(channels, clients)
        batches.append((channels, clients))
    done = 0
    for number, (channels, clients) in enumerate(batches):
        if number > 0:
            await yield_gil()
        done += do(zip(channels, clients, strict=True))
    return done
