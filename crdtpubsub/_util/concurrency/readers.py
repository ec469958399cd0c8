"""`loop.add_reader` for callbacks in which the application's code runs.

That code may run the event loop again, as `asyncio.run` does with `nest_asyncio`. If the descriptor
is readable, the nested loop calls the reader while its first call has not returned. asyncio has one
`Context` for all calls of a reader, and a context cannot be entered twice. So each iteration of the
nested loop would log "cannot enter context", and read nothing.

`LoopSignals.run_and_resume` therefore gives the reader a new context before it resumes any task.
That needs two private names of asyncio. The public ways add work to every message: to register the
reader again in each call, or to resume the tasks in the next iteration of the loop. Nor is it
enough to test for `nest_asyncio` beforehand, because a library may apply it within the call.
"""

from asyncio import AbstractEventLoop, Handle
from collections.abc import Callable
from contextlib import suppress
from weakref import ref


class DescriptorReader:
    """The registration of one descriptor in an event loop."""

    __slots__ = ("handle",)

    def __init__(self) -> None:
        self.handle: Callable[[], Handle | None] = lambda: None
        """Return asyncio's handle, if known. A weak reference: a cycle would keep the callback's
        descriptor open after the loop has closed."""

    def add[*Args](
        self, loop: AbstractEventLoop, fd: int, callback: Callable[[*Args], object], *args: *Args
    ) -> None:
        loop.add_reader(fd, callback, *args)
        # A loop of another kind, such as uvloop, has no such handle. `nest_asyncio` rejects uvloop.
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            handle, _writer = loop._selector.get_key(fd).data  # type: ignore[attr-defined]  # noqa: SLF001
            if isinstance(handle, Handle) and hasattr(handle, "_context"):
                self.handle = ref(handle)
