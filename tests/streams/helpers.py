"""The nodes of the tests of streams, and a look into what they hold."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, Self

from crdtpubsub import Node
from crdtpubsub.streams import Entry, StreamError, Streams
from crdtpubsub.streams.directory import KEEPERS, PREFIX
from crdtpubsub.streams.service import StreamService
from crdtpubsub.streams.store import StreamLog
from tests.support import waiting

WAIT_S: Final = 60.0
until = partial(waiting.until, timeout=WAIT_S)


def new_node(kind: type = Node, **options: Any) -> Any:
    """Create each node of these tests, also in child processes."""
    return kind.from_env(**options)


class Inspected(Streams):
    """A block that shows its node, and the service that stores the node's streams."""

    def __init__(self, node: Node, **options: Any) -> None:
        super().__init__(node, **options)
        self.node = node

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self.service = await StreamService.of(self.node)
        self.scope = self.service.scope
        return self

    def log(self, name: str) -> StreamLog:
        return self.service.store.logs[PREFIX + name]


async def meet(streams: Inspected, keepers: int) -> None:
    await streams.scope.wait_for(KEEPERS, keepers, timeout=WAIT_S)


@asynccontextmanager
async def cluster(
    count: int, node_options: dict[str, Any] | None = None, **options: Any
) -> AsyncIterator[list[Inspected]]:
    async with AsyncExitStack() as stack:
        made = []
        for _ in range(count):
            node = await stack.enter_async_context(new_node(**node_options or {}))
            made.append(await stack.enter_async_context(Inspected(node, **options)))
        for streams in made:
            await meet(streams, count if options.get("keep_copies", True) else 0)
        yield made


def held(streams: Inspected) -> dict[str, int]:
    """The progress of each stream there: its entries, plus one if it has ended."""
    return {x.channel.removeprefix(PREFIX): x.progress for x in streams.service.store.snapshot()}


async def write(streams: Streams, name: str, items: Any) -> list[str]:
    async with streams.writer(name) as writer:
        return [await writer.append(item) for item in items]


async def outcome(entries: AsyncIterator[Entry]) -> tuple[list[Any], str]:
    """Read to the end; return the data, and `finished` or the reason of the error."""
    data = []
    try:
        async for entry in entries:
            data.append(entry.data)  # noqa: PERF401  (a comprehension would lose them at an error)
    except StreamError as error:
        return data, error.reason
    return data, "finished"


async def task(node, name, items, keepers=0, **options):
    async with Inspected(node, keep_copies=False, **options) as streams:
        await meet(streams, keepers)
        await write(streams, name, items)
    return streams
