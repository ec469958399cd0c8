"""Measures the longest hold of a node's lock and of the event loop, in CPU time of the holder."""

import asyncio
from time import thread_time
from typing import Any

from crdtpubsub import Node
from crdtpubsub._api.for_integrations.access import runtime_of


class LockMeter:
    """Takes the place of the mutex in the lock of a node that has not started yet."""

    def __init__(self, node: Node) -> None:
        lock: Any = runtime_of(node).core.lock
        self._mutex = lock.mutex
        self._depth = 0
        self._acquired_at = 0.0
        self._longest_s = 0.0
        lock.mutex = self
        lock.__exit__ = self.release

    def acquire(self, *arguments: object) -> bool:
        if not self._mutex.acquire(*arguments):
            return False
        self._depth += 1
        if self._depth == 1:
            self._acquired_at = thread_time()
        return True

    def release(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._longest_s = max(self._longest_s, thread_time() - self._acquired_at)
        self._mutex.release()

    def take_longest_s(self) -> float:
        longest_s = self._longest_s
        self._longest_s = 0.0
        return longest_s


class LoopMeter:
    """Times each iteration of the running event loop, during which no socket or timer is served."""

    def __init__(self) -> None:
        loop: Any = asyncio.get_running_loop()
        self._iterate = loop._run_once  # noqa: SLF001
        self._longest_s = 0.0
        loop._run_once = self._time_iteration  # noqa: SLF001

    def _time_iteration(self) -> None:
        began_at = thread_time()
        self._iterate()
        self._longest_s = max(self._longest_s, thread_time() - began_at)

    def take_longest_s(self) -> float:
        longest_s = self._longest_s
        self._longest_s = 0.0
        return longest_s
