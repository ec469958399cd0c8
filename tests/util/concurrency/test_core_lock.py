"""Lock handover: a waiting thread gets the lock before a thread that works in slices."""

import statistics
import threading
import time

from crdtpubsub._util.concurrency.core_lock import CoreLock


class Slicer:
    """A thread that takes the lock again and again, a millisecond of work each time."""

    def __init__(self, lock):
        self.slices = 0
        self._lock = lock
        self._stop = False
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop = True
        self._thread.join()

    def _run(self):
        while not self._stop:
            with self._lock:
                self.slices += 1
                until_s = time.perf_counter() + 0.001
                while time.perf_counter() < until_s:
                    pass


def test_second_thread_gets_the_lock_after_a_slice_or_two():
    lock = CoreLock(lambda: None)
    waited = []
    with Slicer(lock) as slicer:
        while slicer.slices == 0:
            time.sleep(0)
        for _ in range(50):
            before = slicer.slices
            with lock:
                waited.append(slicer.slices - before)
    # Counted in slices, which no load on the machine changes. The reader may lose the
    # processor between counting and asking; an unfair lock has it wait for a hundred slices.
    assert statistics.median(waited) <= 2
