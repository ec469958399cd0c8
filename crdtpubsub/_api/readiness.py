"""The waits that keep a new node from answering with incomplete member lists."""

from __future__ import annotations

from typing import Final

from crdtpubsub._api.suspending import run_steps_within
from crdtpubsub._protocol.trips import TRANSFER_TRIPS
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.signals import has_running_loop
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub.errors import WouldBlockError

LOOP_BLOCKED_MAX_S: Final = 0.5
"""A read blocks an event loop for at most this long, plus the round trips to the farthest peer."""


async def wait_for_discovery(runtime: Runtime, timeout_s: float | None = None) -> bool:
    """Wait as `met(0)` does, unless that wait has ended before; return whether it has ended."""
    if runtime.readiness.has_met:
        return True
    if runtime.status.cannot_wait():
        return False
    return await run_steps_within(runtime, runtime.readiness.discovery(), timeout_s)


def block_until_ready(runtime: Runtime) -> None:
    """Block a read until the members have arrived.

    Raises:
        WouldBlockError: this thread cannot wait, or its event loop has waited long enough.
    """
    if not runtime.readiness.is_required:
        return
    runtime.status.check()
    limit_s = None
    if has_running_loop():
        limit_s = runtime.lookups.with_round_trips(LOOP_BLOCKED_MAX_S, TRANSFER_TRIPS)
    if not run(wait_for_discovery(runtime, limit_s)):
        reason = runtime.status.cannot_wait() or "this call must not block its event loop longer"
        raise WouldBlockError(
            f"the members of the other nodes have not arrived yet, and {reason}; wait for them "
            "with `met(0)` first"
        )
