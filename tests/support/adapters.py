"""Gives blocking nodes the asyncio interface, so that one test serves both."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, Self

import crdtpubsub
from crdtpubsub import Node, SyncNode
from tests.support.nodes import WAIT_S, until, until_piped, uses_local_discovery

KINDS: Final = ("node", "scope", "sharded", "blocking node", "blocking sharded")

_TWINS: Final = {
    getattr(crdtpubsub, f"Sync{name}"): getattr(crdtpubsub, name)
    for name in ("Node", "Scope", "Client", "Subscription", "Watch", "ChannelWatch", "Events")
}


class Awaited:
    """A blocking object. Each method that is a coroutine in its asyncio twin runs in a thread."""

    def __init__(self, blocking: Any) -> None:
        self.blocking = blocking

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.blocking, name)
        if not inspect.ismethod(value):
            return _wrap(value)

        def call(*args: Any, **kwargs: Any) -> Any:
            return _wrap(value(*map(unwrap, args), **{k: unwrap(v) for k, v in kwargs.items()}))

        twin = getattr(_TWINS[type(self.blocking)], name)
        if inspect.iscoroutinefunction(twin) or name == "subscribe":
            return partial(asyncio.to_thread, call)
        return call

    def __eq__(self, other: object) -> bool:
        return self.blocking is unwrap(other)

    def __hash__(self) -> int:
        return id(self.blocking)

    async def __aenter__(self) -> Self:
        await asyncio.to_thread(self.blocking.__enter__)
        return self

    async def __aexit__(self, *raised: object) -> None:
        await asyncio.to_thread(self.blocking.__exit__, *raised)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if (item := await asyncio.to_thread(next, self.blocking, None)) is None:
            raise StopAsyncIteration
        return item


def _wrap(value: Any) -> Any:
    return Awaited(value) if type(value) in _TWINS else value


def unwrap(value: Any) -> Any:
    if isinstance(value, Iterator):  # the pairs of `join_many` and `leave_many`
        return (tuple(map(unwrap, pair)) for pair in value)
    return value.blocking if isinstance(value, Awaited) else value


def create_node(kind: str, bind: str | None = "tcp://127.0.0.1:*", **options: Any) -> Any:
    """Return a node of that kind, for `async with`."""
    create = SyncNode if "blocking" in kind else Node
    return _wrap(create(bind, **options))


def scope_of(kind: str, node: Any) -> Any:
    return node if "node" in kind else node.scope("games", sharded="sharded" in kind)


@asynccontextmanager
async def scopes(kind: str, count: int, **options: Any) -> AsyncIterator[list[Any]]:
    """Start a full mesh of nodes, and yield a scope of that kind on each."""
    async with AsyncExitStack() as stack:
        nodes: list[Any] = []
        if is_local := uses_local_discovery(options):
            options["bind"] = None
        for n in range(count):
            seeds = [] if is_local else [x.endpoint for x in nodes[:1]]
            node = create_node(kind, name=f"n{n}", seeds=seeds, **options)
            nodes.append(await stack.enter_async_context(node))
        opened = [scope_of(kind, node) for node in nodes]
        await until(lambda: all(sum(p.linked for p in n.peers()) == count - 1 for n in nodes))
        if is_local and "sharded" not in kind:
            for node in nodes:
                await until_piped(unwrap(node), "default" if "node" in kind else "games")
        for node in nodes:
            await node.converged(timeout=WAIT_S)
        yield opened
