"""Delivers the messages of RQ jobs, whose processes end with `os._exit`, which skips `atexit`.

RQ has no hook for the end of a job that a library could set. So each call that sends a message
waits for its acknowledgement. The methods are wrapped on the objects of such a process, which
leaves the path of a message in all other processes as it is.

The nodes must also say goodbye, or each finished job looks like a crash: over a broker, its peers
would wait a minute for it to reconnect. So `lifecycle.py` wraps `os._exit` in such a process. That
comes too late for the messages, because RQ has already reported the job as finished.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Final

from crdtpubsub._api.suspending import wait_until_flushed, wait_until_replicated
from crdtpubsub._protocol.trips import START_TRIPS
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._runtime.runtime import CLOSE_WAIT_MAX_S, Runtime
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, DrainError, WouldBlockError
from crdtpubsub.names import NodeId

FIRST_POLL_S: Final = 0.001
"""The first wait of a flush that skips a peer. Each further wait is twice as long."""

Missing = dict[str, tuple[str, int]]
"""The unacknowledged publications by peer, as in `DrainError.publications`."""


class JobFlusher:
    """Waits for a node's messages as `close` does, and logs a warning instead of raising.

    A peer that does not acknowledge in time is waited for only once: `_stalled` lists it, and later
    flushes skip it until it acknowledges something.
    """

    def __init__(self, runtime: Runtime) -> None:
        """Create the flusher of a node."""
        self._runtime = runtime
        self._stalled: Missing = {}
        # Each job has a new node, so each would take 2 s longer while no web server runs.
        runtime.status.trust_empty_broker()

    def flush_after(self, target: object, *methods: str) -> None:
        """Have these coroutine methods of `target` wait for their messages, unless they confirm."""
        for name in methods:
            setattr(target, name, self._flushing(getattr(target, name)))

    def wrap_scope(self, scope: object, name: str) -> None:
        """Have a scope wait for its messages, and until the peers know its removals."""
        self.flush_after(scope, "publish", "send")
        for method in ("leave", "leave_many", "del_channel"):
            setattr(scope, method, self._replicating(name, getattr(scope, method)))

    def _replicating(
        self, scope: str, remove: Callable[..., Awaitable[int]]
    ) -> Callable[..., Awaitable[int]]:
        @wraps(remove)
        async def remove_and_wait(*args: Any, **kwargs: Any) -> int:
            if removed := await remove(*args, **kwargs):
                with suppress(ClosedError, WouldBlockError):
                    await wait_until_replicated(self._runtime, scope)
            return removed

        return remove_and_wait

    def _flushing(self, send: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(send)
        async def send_and_flush(*args: Any, **kwargs: Any) -> Any:
            if kwargs.get("confirm") is not None or self._runtime.status.cannot_wait():
                # The call waits by itself, or must not wait, as in a signal handler.
                return await send(*args, **kwargs)
            if self._stalled:
                await self._forget_recovered()
            result = await send(*args, **kwargs)
            await self._flush()
            return result

        return send_and_flush

    async def _forget_recovered(self) -> None:
        """Remove from `_stalled` the peers that have acknowledged anything since the last flush."""
        missing = await self._missing_after(0.0)
        counts_now = {peer: count for peer, (_, count) in missing.items()}
        self._stalled = {
            peer: (name, count)
            for peer, (name, count) in self._stalled.items()
            if peer in counts_now and counts_now[peer] >= count
        }

    async def _flush(self) -> None:
        """Wait for the peers that are not in `_stalled`, and log those that fail to acknowledge."""
        # About as long as `close` waits for a peer: twice the shortest suspicion.
        patience_s = min(2 * self._runtime.config.suspicion_min_s(nodes=1), CLOSE_WAIT_MAX_S)
        began_at = monotonic()
        # A flush cannot omit a peer, so poll with short flushes until only `_stalled` is left.
        wait_s = FIRST_POLL_S if self._stalled else patience_s
        missing: Missing = {}
        while True:
            poll_at = monotonic() + wait_s
            latest = await self._missing_after(wait_s)
            # A flush omits a peer that was hidden during the flush before it.
            missing = {peer: missing[peer] for peer in filter(self._is_hidden, missing)} | latest
            new = [missing[peer] for peer in missing if peer not in self._stalled]
            if not new:
                break
            now = monotonic()
            # Each job has a new node, which learns the distance of its peers during this wait.
            until = began_at + self._runtime.lookups.with_round_trips(patience_s, START_TRIPS)
            has_failed_early = now < poll_at  # such a flush has nothing left to wait for
            if has_failed_early or now >= until:
                break
            wait_s = min(2 * wait_s, until - now)
        self._stalled = missing  # before the warning, because a log handler may publish
        if new:
            log.warning(
                "%s: this RQ job continues without acknowledgements; these messages may be lost "
                "when it ends: %s",
                self._runtime.status.name,
                ", ".join([f"{count} for {name}" for name, count in new]),
                extra=log_fields("rq_unconfirmed", self._runtime.status.name),
            )

    def _is_hidden(self, peer: str) -> bool:
        lookups = self._runtime.lookups
        return lookups.is_held(NodeId(peer)) and not lookups.is_visible(NodeId(peer))

    async def _missing_after(self, timeout_s: float) -> Missing:
        """Flush for up to `timeout_s`, and return what is still unacknowledged."""
        try:
            # A closing node flushes by itself, and a caller without an asyncio loop cannot wait.
            with suppress(ClosedError, WouldBlockError):
                await wait_until_flushed(self._runtime, timeout_s)
        except DrainError as error:
            return error.publications
        return {}


def is_in_job() -> bool:
    """Return whether this process runs an RQ job."""
    # The `SpawnWorker` of RQ 2 sets only the second variable.
    return "RQ_JOB_ID" in os.environ or "RQ_WORKER_ID" in os.environ


def job_flusher(runtime: Runtime) -> JobFlusher | None:
    """Return a flusher for a node that starts in the process of an RQ job, and else None."""
    return JobFlusher(runtime) if is_in_job() else None
