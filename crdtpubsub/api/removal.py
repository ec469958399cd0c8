"""One call that removes members: it learns them, begins their removals, and waits for those."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from math import inf

from crdtpubsub.api.bulk import batch_seqs
from crdtpubsub.api.waits import POLL_S
from crdtpubsub.concurrency.waits import next_signal, wait_until, yield_gil
from crdtpubsub.errors import WouldBlockError
from crdtpubsub.links.driver import Waiter
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.operations.removals import WAIT_MAX_S, Begun, Row
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.system import monotonic


class RemovalCall:
    """The members of each owner are removed as soon as they are known, so none delays another."""

    def __init__(self, runtime: Runtime, scope: str, *, learn_s: float = WAIT_MAX_S) -> None:
        """`learn_s` limits the wait for members that are not known yet."""
        self.count = 0  # the memberships whose removal has begun
        self.pending: dict[NodeId, Waiter] = {}
        self._runtime = runtime
        self._scope = scope
        self._removals = runtime.scopes.removals(scope)
        self._began_at = monotonic()
        self._learn_s = learn_s

    async def begin_members(self, rows: Sequence[Row]) -> None:
        """Begin to remove these memberships."""
        batch_size = self._runtime.config.transfer_births // 2 or 1

        async def begin(skipped: Container[NodeId]) -> None:
            due = [row for row in rows if row[0] not in skipped]
            for at in range(0, len(due), batch_size):
                if at:
                    await yield_gil()
                self._add(self._removals.begin_rows(due[at : at + batch_size]))

        if rows:
            await self.begin_when_known(rows[0][1], begin, {owner for owner, _, _ in rows})

    async def begin_channel(self, channel: str) -> None:
        """Begin to remove all memberships and declarations of a channel."""

        async def begin(skipped: Container[NodeId]) -> None:
            await self.begin_seqs(self._removals.observed(channel, skipped))

        self._removals.revoke_invitations_to(channel, None)
        await self.begin_when_known(channel, begin, None)

    async def begin_seqs(self, seqs: list[tuple[NodeId, list[int]]]) -> None:
        """Begin to remove these sequence numbers of each owner, in batches."""
        for number, batch in enumerate(batch_seqs(seqs, self._runtime.config.transfer_births)):
            if number:
                await yield_gil()
            self._add(self._removals.begin(batch))

    def _add(self, begun: Begun) -> None:
        self.count += begun.members
        self.pending.update(begun.pending)

    async def begin_when_known(
        self,
        channel: str,
        begin: Callable[[Container[NodeId]], Awaitable[None]],
        owners: set[NodeId] | None,
        unanswered: Callable[[], set[NodeId]] = set,
    ) -> None:
        """Call `begin`, with the owners to skip, until it has covered these owners, or all.

        `unanswered` returns more owners to wait for. Warn if some members stay unknown.
        """
        removals, done = self._removals, set[NodeId]()
        if removals.is_settled() and not unanswered():
            await begin(done)
            return
        since = inf  # the first question seals the batch of earlier messages, which dates them
        while self._learn_s:
            known, awaited = removals.view(
                owners, since, has_removed_any=owners is None and self.count > 0
            )
            since, awaited = min(since, monotonic()), awaited | unanswered()
            if not awaited:
                break
            await begin(done | awaited)
            done |= known - awaited  # so that a client that joins there meanwhile stays
            if not await self._pause():
                break
        await begin(done)
        removals.warn_if_incomplete(channel, owners)

    async def _pause(self) -> bool:
        """Wait for news of the cluster; return False if that is impossible, or the time is over."""
        if monotonic() >= self._began_at + self._learn_s:
            self._removals.give_up_learning()
            return False
        if self._runtime.status.cannot_wait():
            return False
        try:
            await next_signal(self._runtime.bell, lambda: False, POLL_S)
        except WouldBlockError:  # no asyncio loop runs
            return False
        return True

    async def wait(self, timeout_s: float) -> None:
        """Wait until no removal is `pending`. They go on without the caller."""
        until = monotonic() + timeout_s
        with suppress(TimeoutError, WouldBlockError):
            for last in self.pending.values():
                left_s = max(until - monotonic(), 0.0)
                await wait_until(last.bell, lambda: last.ready, timeout_s=left_s)  # noqa: B023
        self.pending = {owner: last for owner, last in self.pending.items() if not last.ready}

    async def finish(self) -> int:
        """Wait until this node's member set has all removals; return how many there were."""
        if self.pending:
            await self.wait(2 * WAIT_MAX_S)  # the I/O thread ends the wait, unless it is blocked
        if self.pending:
            self._removals.stop_waiting(self.pending)
        return self.count
