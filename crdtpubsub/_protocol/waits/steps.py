"""A waiting operation is a generator, which its caller resumes under the node's lock.

The generator yields the latest time at which to resume it. The caller also resumes it after each
timer and link event of the engine, and after each effect that reports progress or a change. To
cancel the operation, the caller closes the generator, without the lock.
"""

from collections.abc import Callable, Generator
from math import inf
from typing import Final

Steps = Generator[float]

CONTINUE: Final = -inf
"""Yielded between two batches of work, so that other threads and tasks can run."""


def deadline(clock: Callable[[], float], timeout_s: float | None) -> float:
    return inf if timeout_s is None else clock() + timeout_s


def yield_until(clock: Callable[[], float], until: float, is_over: Callable[[], object]) -> Steps:
    while not is_over() and clock() < until:
        yield until
