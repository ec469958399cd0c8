"""Two real nodes, of which one is new or loses its link."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from crdtpubsub import Config
from tests.support.adapters import create_node, scope_of, scopes
from tests.support.faults import stalled
from tests.support.gaps import RELINKING, Log
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, until
from tests.support.ports import free_port


class Pair:
    """A publisher, and a subscriber of "room" behind a line."""

    def __init__(self, here: Any, there: Any, line: Line) -> None:
        self.here, self.there, self.line = here, there, line
        self.log = Log()
        self.ann = there.client("ann", on_gap=self.log.gap)
        self.peer = there.node.id

    async def cut(self) -> None:
        self.line.silence()
        await self.line.drop()
        await until(lambda: not any(peer.linked for peer in self.here.node.peers()))

    async def read_until(self, last: object) -> Log:
        while last not in self.log:
            self.log.add(await self.ann.get_many(timeout=WAIT_S))
        return self.log

    def counter(self, name: str) -> int:
        return int(self.here.node.stats().counters[name])


@asynccontextmanager
async def pair_of(kind: str, config: Config = RELINKING) -> AsyncIterator[Pair]:
    """Only the publisher has `config`."""
    async with (
        Line(port := free_port()) as line,
        create_node(
            kind, f"tcp://127.0.0.1:{port}", advertise=line.endpoint, config=RELINKING
        ) as there,
        create_node(kind, seeds=[line.endpoint], config=config) as here,
    ):
        pair = Pair(scope_of(kind, here), scope_of(kind, there), line)
        await pair.ann.join("room")
        await pair.here.wait_for("room", timeout=WAIT_S)
        for node in (here, there):
            await node.converged(timeout=WAIT_S)
        yield pair


def existing(kind: str, count: int = 2) -> Any:
    """Start the nodes that run before. A newcomer hears of the second only from the first."""
    return scopes(kind.removeprefix("blocking "), count, config=PATIENT)


class Newcomer:
    """A node that starts while the others are stalled."""

    def __init__(self, scope: Any, stalls: AsyncExitStack) -> None:
        self.scope = scope
        self.release = stalls.aclose

    async def after_release[T](self, call: Awaitable[T]) -> T:
        """Check that `call` waits for the other nodes; then let them run, and return its result."""
        task = asyncio.ensure_future(call)
        await asyncio.wait([task], timeout=0.02)
        waited = not task.done()
        await self.release()
        result = await task
        assert waited
        return result


@asynccontextmanager
async def newcomer(
    kind: str, others: list[Any], seed: str = "", config: Config = PATIENT
) -> AsyncIterator[Newcomer]:
    node = create_node(
        kind, seeds=[seed or others[0].node.endpoint], config=config, wait_for_peers=False
    )
    async with AsyncExitStack() as stack, AsyncExitStack() as stalls:
        for other in others:
            await stalls.enter_async_context(stalled(other.node))
        await stack.enter_async_context(node)
        yield Newcomer(scope_of(kind, node), stalls)
