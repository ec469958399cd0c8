"""A `StreamLog`, compared with a dict."""

import random
import tracemalloc

from crdtpubsub import Address, NodeId
from crdtpubsub.streams.store import LOG_BYTES, Block, StreamLog, size_of


def empty_log():
    """Return a log outside any store, so that nothing enforces its limits."""
    return StreamLog(
        channel="answer",
        epoch="1",
        origin=Address(NodeId("a" * 32), "service"),
        keep_s=1,
        block=Block(max_bytes=0, keeps_copies=False),
    )


def entries_to_drop(rng):
    """Usually a few. Rarely more than the log has, as in a copy that has fallen behind."""
    return rng.choice([0, 1, 2]) if rng.random() < 0.98 else rng.randrange(200)


def test_appends_trims_and_pages():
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

        start = rng.randint(first, count + 1)
        limit_bytes = rng.randrange(2000)
        page = log.page(start, limit_bytes)
        assert page == [model[number] for number in range(start, start + len(page))]
        assert bool(page) == (start < count)
        assert len(page) == 1 or size_of(page) <= limit_bytes  # a single entry may be larger


def test_dropped_entries_are_freed():
    log, entry = empty_log(), bytes(1000)
    tracemalloc.start()
    try:
        for count in range(5000):
            log.update(max(count - 1000, 0), [entry])
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 1.5 * log.size_bytes  # an eighth for dropped entries, and spare capacity
