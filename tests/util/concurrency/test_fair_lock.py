"""Lock handover: a waiting thread gets the lock before a thread that works in slices."""

import statistics
import sys
import threading
import time
from itertools import groupby
from typing import Self

import pytest

from crdtpubsub._util.concurrency.fair_lock import FairLock


class Slicer:
    """A thread that takes the lock again and again, a millisecond of work each time."""

    def __init__(self, lock: FairLock) -> None:
        self.slices = 0
        self._lock = lock
        self._stop = False
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop = True
        self._thread.join()

    def _run(self) -> None:
        while not self._stop:
            with self._lock:
                self.slices += 1
                until_s = time.perf_counter() + 0.001
                while time.perf_counter() < until_s:
                    pass


def test_second_thread_gets_the_lock_after_a_slice_or_two() -> None:
    lock = FairLock(lambda: None)
    waited: list[int] = []
    with Slicer(lock) as slicer:
        while slicer.slices == 0:
            time.sleep(0)
        for _ in range(50):
            before = slicer.slices
            with lock:
                waited.append(slicer.slices - before)
    # Counted in slices, which no load on the machine changes. The reader may lose the
    # processor between counting and asking; a plain lock has it wait for a hundred slices.
    assert statistics.median(waited) <= 2


@pytest.mark.skipif(not getattr(sys, "_is_gil_enabled", lambda: True)(), reason="there is no GIL")
def test_two_busy_threads_do_not_take_strict_turns():
    """Each turn releases the GIL, which a computing thread would keep for 5 ms."""
    lock, holders = FairLock(lambda: None), []

    def work(name):
        for _ in range(200):
            with lock:
                holders.append(name)

    other, interval_s = threading.Thread(target=work, args=["other"]), sys.getswitchinterval()
    sys.setswitchinterval(100.0)  # so a thread runs until it blocks
    try:
        with lock:
            other.start()  # it keeps the GIL until it waits for the lock
        work("main")
        other.join()
    finally:
        sys.setswitchinterval(interval_s)
    assert [name for name, _ in groupby(holders)] == ["other", "main"]


def test_lock_admits_one_thread_at_a_time() -> None:
    lock = FairLock(lambda: None)
    total = 0

    def add() -> None:
        nonlocal total
        for _ in range(2000):
            with lock:
                seen = total
                if seen % 97 == 0:
                    time.sleep(0)
                total = seen + 1

    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert total == 8000


def test_exception_releases_the_lock() -> None:
    lock = FairLock(lambda: None)
    with pytest.raises(LookupError), lock:
        raise LookupError
    with lock:
        pass
