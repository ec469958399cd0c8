"""Iterators that can be closed without closing the client that they read.

A client cannot be its own iterator. When a generator in `yield from client` is closed, Python calls
`close` of the iterator, which would close the client. `__iter__` cannot be a generator either: a
generator is finished once an exception passes through it, as a cancellation or an interrupt does.

`step` is a function that reads one item. It is stored in a slot named `__next__` or `__anext__`,
so Python calls it directly. A method that calls `step` would cost another call for each message.
"""

from collections.abc import Callable, Coroutine
from typing import Any, NoReturn, Self


class StepIterator[T]:
    """An iterator that calls `step` for each item."""

    __slots__ = ("__next__",)

    def __init__(self, step: Callable[[], T]) -> None:
        self.__next__ = step

    def __iter__(self) -> Self:
        return self

    def close(self) -> None:
        """End this iterator only."""
        self.__next__ = iter(()).__next__  # always raises `StopIteration`


class AsyncStepIterator[T]:
    """An async iterator that calls `step` for each item."""

    __slots__ = ("__anext__",)

    def __init__(self, step: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.__anext__ = step

    def __aiter__(self) -> Self:
        return self

    async def aclose(self) -> None:
        """End this iterator only."""
        self.__anext__ = _stop


async def _stop() -> NoReturn:
    raise StopAsyncIteration
