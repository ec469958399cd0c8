"""How calls wait for a member list, on a new node and in a new or sharded scope.

`Runtime.awaited` names the nodes that are worth waiting for. `Runtime.missing` adds those that have
been silent for longer: a call goes on without them only if it has other receivers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Final

from crdtpubsub.api.waits import POLL_S
from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.waits import loop_here, wait_until
from crdtpubsub.errors import QueueFullError, WouldBlockError
from crdtpubsub.links.outgoing import Outgoing
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.operations.sharding import Shard
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.system import monotonic

KEY_WAIT_MAX_S: Final = 10.0
"""The limit for a call with a key that has no timeout of its own."""


class MemberWait:
    """The waiting calls of one scope. Those of one event loop and destination keep their order."""

    def __init__(self, runtime: Runtime, scope: str) -> None:
        self.shard: Shard | None = None
        self.waiting: dict[tuple[object, Hashable], deque[Bell]] = {}
        """The waiting calls, by event loop and destination. Only that loop changes its entry."""
        self._runtime = runtime
        self._scope = scope

    @property
    def can_append_with_key(self) -> bool:
        """Whether the scope is not sharded and no call waits. Only the node's start delays then."""
        return self.shard is None and not self.waiting

    async def _in_turn(
        self, destination: Hashable, ready: Callable[[], object], turn_s: float, timeout_s: float
    ) -> None:
        """Wait for the earlier calls, and until `ready`. The caller must send before it suspends.

        With a timer for each, calls would resume in any order. One whose turn has not come after
        `turn_s` goes ahead, so that its own timeout holds.
        """
        turn, runtime, until = Bell(), self._runtime, monotonic() + timeout_s
        place = loop_here() or turn, destination  # the calls of threads have no order
        calls = self.waiting.setdefault(place, deque())
        try:
            calls.append(turn)
            if calls[0] is not turn:
                runtime.status.check_can_wait()
                with suppress(TimeoutError):
                    await wait_until(turn, lambda: calls[0] is turn, timeout_s=turn_s)
            if not (ready() or runtime.status.cannot_wait()):
                with suppress(TimeoutError):
                    left_s = max(until - monotonic(), 0.0)
                    await wait_until(
                        runtime.bell, lambda: bool(ready()), timeout_s=left_s, again_s=POLL_S
                    )
        finally:
            with suppress(ValueError):  # interrupted before `append`
                calls.remove(turn)
            if calls:
                calls[0].ring()
            else:
                del self.waiting[place]

    # ---------------------------------------------------------------- keys

    def _missing_for_key(self, channel: str) -> list[str]:
        """With only some of the members, a key would have the wrong owner."""
        runtime = self._runtime
        awaited = runtime.awaited(self._scope)
        if self.shard is not None and (owners := self.shard.awaited(channel)):
            awaited = awaited or runtime.queries.names_of(sorted(owners))
        if awaited:
            return awaited
        missing = runtime.missing(self._scope) or runtime.missing(self._scope, channel)
        return (
            [] if not missing or runtime.queries.has_key_owners(self._scope, channel) else missing
        )

    def check_key(self, channel: str, key: bytes) -> None:
        """Raise `QueueFullError` if a call with this key would have to wait."""
        if missing := self._missing_for_key(channel):
            raise QueueFullError(f"{_describe(channel, missing)}: try again, or use publish()")
        with suppress(WouldBlockError):  # a thread without an event loop
            if self.waiting and (loop_here(), (channel, key)) in self.waiting:
                raise QueueFullError(
                    f"an earlier call with this key waits for the members of {channel!r}; nothing "
                    "was sent: try again, or use publish()"
                )

    async def for_key(self, channel: str, key: bytes, timeout_s: float) -> float:
        """Wait for the members, and for earlier calls with this key; return the seconds left.

        Raises:
            TimeoutError: a node that may have members has not answered.
        """
        missing = partial(self._missing_for_key, channel)
        if not self.waiting and not missing():
            return timeout_s
        until, last = monotonic() + timeout_s, list[str]()

        def ready() -> bool:
            last[:] = missing()
            return not last

        await self._in_turn((channel, key), ready, timeout_s, timeout_s)
        if last:
            self._runtime.status.check_can_wait()
            raise TimeoutError(f"after {timeout_s:g} s, {_describe(channel, last)}")
        return max(round(until - monotonic(), 3), 0.001)  # error messages show it

    # ---------------------------------------------------------------- confirmed messages

    def may_have_to_wait(self, message: Outgoing) -> bool:
        """Return whether a confirmed message or a request may have to wait."""
        runtime = self._runtime
        if self.waiting or (runtime.is_learning(self._scope) and runtime.missing(self._scope)):
            return True
        shard = self.shard if message.owner is None else None
        return shard is not None and shard.has_unknown_groups(message.channel)

    def unknown_to(self, message: Outgoing) -> list[str]:
        """Return the nodes whose members a receipt for this channel would leave out."""
        runtime, scope = self._runtime, self._scope
        return [*dict.fromkeys(runtime.missing(scope) + runtime.missing(scope, message.channel))]

    async def for_receivers(self, message: Outgoing, timeout_s: float) -> None:
        """Wait until the members of the channel are known, or the client's node is linked."""
        runtime, scope, channel, owner = self._runtime, self._scope, message.channel, message.owner
        runtime.status.check()

        def ready() -> bool:
            if owner is not None:
                return runtime.queries.is_linked(owner) or not runtime.missing(scope)
            if self.shard is not None:
                self.shard.has_unknown_groups(channel)  # asks for them
            if runtime.awaited(scope) or runtime.awaited(scope, channel):
                return False
            return not self.unknown_to(message) or runtime.queries.has_receivers(scope, channel)

        await self._in_turn((channel, owner), ready, timeout_s, timeout_s)

    # ---------------------------------------------------------------- requests

    async def for_recipient(
        self, message: Outgoing, skip: set[tuple[str, NodeId]], timeout_s: float
    ) -> None:
        """Wait until a recipient is known, or none can be.

        Raises:
            TimeoutError: a node that may have the recipient has not answered.
        """
        runtime, scope = self._runtime, self._scope
        await_workers_until = monotonic() + timeout_s / 4  # or the first one gets all requests
        found = partial(runtime.requests.has_recipient, message, skip)

        def missing() -> list[str]:
            return runtime.missing(scope) if message.owner else self.unknown_to(message)

        def ready() -> bool:
            if not found():
                return not missing()
            if message.owner is not None or monotonic() >= await_workers_until:
                return True
            return not runtime.requests.awaits_more_workers(scope)

        await self._in_turn((message.channel, message.owner), ready, timeout_s / 2, timeout_s)
        if not (found() or runtime.status.cannot_wait()) and (silent := missing()):
            raise TimeoutError(
                f"no answer within {timeout_s:g} s from {', '.join(silent[:8])}, whose members "
                "are not known yet; nothing was sent"
            )


def _describe(channel: str, missing: list[str]) -> str:
    silent = f" (no answer from {', '.join(missing[:8])})" if missing else ""
    return f"the members of {channel!r} are not known yet{silent}; nothing was sent"
