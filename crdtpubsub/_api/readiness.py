"""The waits that keep a new node or scope from answering with incomplete member lists."""

from contextlib import suppress
from typing import Final

from crdtpubsub._api.suspending import run_steps_within
from crdtpubsub._protocol.trips import TRANSFER_TRIPS
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.conditions import can_pause
from crdtpubsub._util.concurrency.signals import has_running_loop
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub.errors import ClosedError, WouldBlockError
from crdtpubsub.names import DEFAULT_SCOPE

LOOP_BLOCKED_MAX_S: Final = 0.5
"""A read blocks an event loop for at most this long, plus the round trips to the farthest peer."""


async def wait_for_discovery(runtime: Runtime, timeout_s: float | None = None) -> bool:
    """Wait as `met(0)` does, unless that wait has ended before; return whether it has ended."""
    if runtime.readiness.has_met:
        return True
    if runtime.status.cannot_wait():
        return False
    return await run_steps_within(runtime, runtime.readiness.discovery(), timeout_s)


async def wait_until_ready(
    runtime: Runtime, scope: str, timeout_s: float | None = None, *, with_lasting: bool = False
) -> bool:
    """Wait for the first member lists of a scope; return whether it can be read now."""
    readiness = runtime.readiness
    if not (readiness.is_required and scope in readiness.without_lasting):
        return True
    if runtime.status.cannot_wait() or not can_pause():
        return readiness.has_first_lists(scope, with_lasting=with_lasting)
    steps = readiness.first_lists(scope, with_lasting=with_lasting)
    return await run_steps_within(runtime, steps, timeout_s)


async def wait_for_new_scope(
    runtime: Runtime, scope: str, timeout_s: float | None = None, *, with_lasting: bool = False
) -> bool:
    """Wait for the members of a new scope, if this caller can wait; return False on a timeout."""
    if scope == DEFAULT_SCOPE or runtime.status.cannot_wait() or not can_pause():
        return True  # for the default scope, `start` waits
    with suppress(ClosedError):  # a join has succeeded all the same, and a watch ends
        return await wait_until_ready(runtime, scope, timeout_s, with_lasting=with_lasting)
    return True


def block_until_ready(runtime: Runtime, scope: str, *, with_lasting: bool = False) -> None:
    """Block a read until the members have arrived, and `with_lasting` the lasting channels.

    Raises:
        WouldBlockError: this thread cannot wait, or its event loop has waited long enough.
    """
    if not runtime.readiness.is_required:
        return
    runtime.status.check()
    limit_s = None
    if has_running_loop():
        limit_s = runtime.lookups.with_round_trips(LOOP_BLOCKED_MAX_S, TRANSFER_TRIPS)
    if not run(wait_until_ready(runtime, scope, limit_s, with_lasting=with_lasting)):
        reason = runtime.status.cannot_wait() or "this call must not block its event loop longer"
        raise WouldBlockError(
            f"the members of the other nodes have not arrived yet, and {reason}; wait for them "
            "with `met(0)` first"
        )
