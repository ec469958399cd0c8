"""Waiting for a condition, with a deadline."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Final

WAIT_S: Final = 10.0
POLL_S: Final = 0.002


async def until(
    holds: Callable[[], object], *, timeout: float = WAIT_S, poll_s: float = POLL_S
) -> float:
    """Wait until `holds()` is true, and return the elapsed seconds. It may return a coroutine."""
    began_s = time.monotonic()
    while True:
        seen = holds()
        if inspect.iscoroutine(seen):
            seen = await seen
        took_s = time.monotonic() - began_s
        if seen:
            return took_s
        assert took_s < timeout, f"the condition did not hold in time; it returned {seen!r:.500}"
        await asyncio.sleep(poll_s)


def wait_until(
    holds: Callable[[], object],
    why: Callable[[], str] | str = "the condition",
    *,
    timeout: float = WAIT_S,
    poll_s: float = POLL_S,
) -> None:
    """The blocking twin of `until`; `why` describes a failure."""
    deadline_s = time.monotonic() + timeout
    while not holds():
        assert time.monotonic() < deadline_s, f"not in time: {why() if callable(why) else why}"
        time.sleep(poll_s)
