"""A `StreamLog`, compared with a dict."""

import random

from crdtpubsub import Address, NodeId
from crdtpubsub.streams.store import LOG_BYTES, Block, StreamLog, size_of


def empty_log() -> StreamLog:
    """Return a log outside any store, so that nothing enforces its limits."""
    return StreamLog(
        channel="answer",
        epoch="1",
        origin=Address(NodeId("a" * 32), "service"),
        keep_s=1,
        block=Block(max_bytes=0, keeps_copies=False),
    )


def entries_to_drop(rng: random.Random) -> int:
    """Usually a few. Rarely more than the log has, as in a copy that has fallen behind."""
    return rng.choice([0, 1, 2]) if rng.random() < 0.98 else rng.randrange(200)


def test_appends_trims_and_pages() -> None:
    rng = random.Random(1)
    log = empty_log()
    model: dict[int, bytes] = {}  # the entries `first` to `count - 1`, by number
    first = count = 0
    for _ in range(2000):
        first += entries_to_drop(rng)
        appended = [rng.randbytes(rng.randrange(1, 300)) for _ in range(rng.randrange(5))]
        log.update(first, appended)

        model = {number: entry for number, entry in model.items() if number >= first}
        count = max(count, first)
        for entry in appended:
            model[count] = entry
            count += 1
        assert (log.first, log.count) == (first, count)
        assert log.size_bytes == LOG_BYTES + size_of([*model.values()])
        assert len(log._data) <= log.size_bytes * 9 / 8  # dropped entries add at most an eighth

        start = rng.randint(first, count + 1)
        limit_bytes = rng.randrange(2000)
        page = log.page(start, limit_bytes)
        assert page == [model[number] for number in range(start, start + len(page))]
        assert bool(page) == (start < count)
        assert len(page) == 1 or size_of(page) <= limit_bytes  # a single entry may be larger
