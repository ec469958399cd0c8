"""`loop.add_reader` for callbacks in which the application's code runs.

That code may run the event loop again, as `asyncio.run` does with `nest_asyncio`. If the descriptor
is readable, the nested loop calls the reader while its first call has not returned. asyncio has one
`Context` for all calls of a reader, and a context cannot be entered twice. So each iteration of the
nested loop would log "cannot enter context", and read nothing.

Each call therefore leaves a new context for the next one. That needs two private names of asyncio.
The public ways add latency to every message: to register the reader again in each call, or to
resume the tasks in the next iteration of the loop. Nor is it enough to test for `nest_asyncio`
beforehand, because a library may apply it within the call.
"""

from __future__ import annotations

import weakref
from asyncio import AbstractEventLoop
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from types import SimpleNamespace
from typing import Any, TypeVarTuple

Args = TypeVarTuple("Args")


def add_reentrant_reader(
    loop: AbstractEventLoop, fd: int, callback: Callable[[*Args], object], *args: *Args
) -> None:
    """Add a reader that a nested event loop can call while an earlier call has not returned."""
    handle: Any = SimpleNamespace()  # stands in until the real one is known

    def on_readable() -> None:
        handle._context = copy_context()  # noqa: SLF001
        callback(*args)

    loop.add_reader(fd, on_readable)
    # A loop of another kind, such as uvloop, has no such handle. `nest_asyncio` rejects it too.
    with suppress(AttributeError, LookupError, TypeError, ValueError):
        reader, _writer = loop._selector.get_key(fd).data  # type: ignore[attr-defined]  # noqa: SLF001
        if hasattr(reader, "_context"):
            handle = weakref.proxy(reader)  # a cycle would keep `args` alive after the loop closes
