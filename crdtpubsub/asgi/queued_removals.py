"""The removals that a worker has received, but not yet applied.

A `Removal` keeps its place among the messages for browsers, so it waits behind a backlog. But the
node confirms it on arrival, and the call that sent it returns. From then on, an event of the
removed user must not be handled. So such an event waits until the removal is applied.
"""

import asyncio
from collections.abc import Collection, Iterable

from crdtpubsub import Exit, Message
from crdtpubsub.asgi.removals import REMOVALS, Removal, read


class QueuedRemovals:
    """The removals in the backlog of one event loop."""

    def __init__(self) -> None:
        self._by_key: dict[str | None, list[Removal]] = {}
        self._applied = asyncio.Event()

    def add(self, items: Iterable[Message | Exit]) -> None:
        """Record the removals among these items. Recording one twice does no harm."""
        for item in items:
            if item.channel != REMOVALS or isinstance(item, Exit):
                continue
            if (removal := read(item)) is not None:
                self._by_key.setdefault(removal.key, []).append(removal)

    def discard(self, applied: Removal) -> None:
        """Forget a removal that was applied, and wake the events that wait."""
        # An equal one that is still queued concerns only later joins, which `authorize` decides.
        rest = [removal for removal in self._by_key.pop(applied.key, ()) if removal != applied]
        if rest:
            self._by_key[applied.key] = rest
        self._applied.set()

    def clear(self) -> None:
        """Forget all removals, because all sessions end."""
        self._by_key.clear()
        self._applied.set()

    async def wait(self, channel: str, keys: Collection[str]) -> None:
        """Wait until no queued removal may end the access of these keys to a channel."""
        while self._by_key and self._may_cover(channel, keys):
            self._applied.clear()
            await self._applied.wait()

    def _may_cover(self, channel: str, keys: Collection[str]) -> bool:
        return any(
            removal.channel in {None, channel}
            for key in (None, *keys)
            for removal in self._by_key.get(key, ())
        )
