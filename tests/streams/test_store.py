"""A `StreamLog`, compared with a dict."""

import random

from crdtpubsub.streams.store import LOG_BYTES, Block, StreamLog, size_of


def test_appends_trims_and_pages() -> None:
    rng, log, model = random.Random(1), StreamLog("", "", None, 1, Block(0, False)), {}
    first = count = 0
    for _ in range(2000):
        step = rng.choice([0, 1, 2]) if rng.random() < 0.98 else rng.randrange(200)
        first += step  # a copy that has fallen behind skips beyond its end
        new = [rng.randbytes(rng.randrange(1, 300)) for _ in range(rng.randrange(5))]
        model = {at: x for at, x in model.items() if at >= first}
        model.update(enumerate(new, max(first, count)))
        count = max(first, count) + len(new)
        log.update(first, new)
        assert log.size_bytes == LOG_BYTES + size_of([*model.values()])
        assert (log.first, log.count) == (first, count)
        assert len(log._data) <= log.size_bytes * 9 / 8
        start, limit = rng.randint(first, count + 1), rng.randrange(2000)
        page = log.page(start, limit)
        assert page == [model[start + n] for n in range(len(page))]
        assert bool(page) == (start < count)
        assert len(page) == 1 or size_of(page) <= limit
