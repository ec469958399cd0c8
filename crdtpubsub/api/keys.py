"""What a call with `key=` waits for: with only some of the members, it would choose wrongly."""

from __future__ import annotations

from functools import partial
from typing import Final

from crdtpubsub.api.call_order import CallOrder
from crdtpubsub.concurrency.waits import wait_until
from crdtpubsub.errors import QueueFullError
from crdtpubsub.runtime.operations.sharding import Shard
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.system import monotonic

WAIT_MAX_S: Final = 10.0
"""The limit for a call without a timeout of its own."""

_POLL_S: Final = 0.02


class KeyGate:
    """Holds the calls with a key in one scope, until the members of their channel are known."""

    def __init__(self, runtime: Runtime, scope: str) -> None:
        self._runtime = runtime
        self._scope = scope
        self.shard: Shard | None = None
        self._order = CallOrder(runtime.status)
        self._lines = self._order.lines

    def _missing(self, channel: str) -> list[str]:
        """Return the names of the nodes whose members are needed, and not known yet."""
        runtime = self._runtime
        missing = runtime.awaited(self._scope)
        shard = self.shard
        if shard is not None and (owners := shard.awaited(channel, discovered=not missing)):
            missing = missing or runtime.queries.names_of(sorted(owners))
        if missing or not (overdue := runtime.overdue()):
            return missing
        # A message with a key is not kept for replay, so it must not go to nobody.
        return [] if runtime.queries.has_key_owners(self._scope, channel) else overdue

    @property
    def idle(self) -> bool:
        """Whether a call need not wait, provided that the node has finished its start."""
        return self.shard is None and not self._lines

    def check(self, channel: str, key: bytes) -> None:
        """Raise `QueueFullError` if a call would have to wait."""
        if missing := self._missing(channel):
            raise QueueFullError(f"{_describe(channel, missing)}: try again, or use publish()")
        if self._lines and self._order.has_line((channel, key)):
            raise QueueFullError(
                f"an earlier call with this key waits for the members of {channel!r}; nothing was "
                "sent: try again, or use publish()"
            )

    async def wait(self, channel: str, key: bytes, timeout_s: float) -> float:
        """Wait for the members, and for earlier calls with this key; return the seconds left.

        Raises:
            TimeoutError: a node that may have members has not answered.
        """
        if not self._lines and not self._missing(channel):
            return timeout_s
        until = monotonic() + timeout_s
        try:
            await self._order.in_turn(
                (channel, key), partial(self._wait, channel, until), timeout_s
            )
        except TimeoutError:
            text = _describe(channel, self._missing(channel))
            raise TimeoutError(f"after {timeout_s:g} s, {text}") from None
        return max(round(until - monotonic(), 3), 0.001)  # error messages show it

    async def _wait(self, channel: str, until: float) -> None:
        if self._missing(channel):
            self._runtime.status.check_can_wait()
            await wait_until(
                self._runtime.bell,
                lambda: not self._missing(channel),
                timeout_s=until - monotonic(),
                again_s=_POLL_S,
            )


def _describe(channel: str, missing: list[str]) -> str:
    silent = f" (no answer from {', '.join(missing[:8])})" if missing else ""
    return f"the members of {channel!r} are not known yet{silent}; nothing was sent"
