"""Runs the steps of `drain` within its timeout, in the caller or in a thread of its own.

The end of the timeout is reserved for the flush. With a timeout of 10 s:

    until 8 s    leave the channels, and wait for the accepted work
    until 9 s    if that has timed out, wait for the services to stop
    until 10 s   the *flush*: wait for the replies and the acknowledgements

*Accepted work* is the requests that the node has received, the jobs of its elected leaders, and the
application's loops over its clients. A *service*, such as `Streams`, is a part of this library that
such work may use, so it stops after that work. The node is then *sealed*: it refuses new messages.
"""

from contextlib import suppress
from typing import Final

from crdtpubsub._api.suspending import run_steps
from crdtpubsub._protocol.waits.departure import leaves_confirmed
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.conditions import pause, wait_until, yield_gil
from crdtpubsub._util.concurrency.native import thread
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, DrainError

POLL_S: Final = 0.02
"""How often `drain` checks whether the application's loops are idle. The loops do not report that
themselves, since this would slow down each item."""

FLUSH_SHARE: Final = 0.25
FLUSH_MAX_S: Final = 2.0
"""The share of the timeout that is reserved for the flush, and its limit in seconds."""


async def wait_until_drained(runtime: Runtime, timeout_s: float) -> None:
    """Drain the node, which the caller then closes.

    Raises:
        DrainError: acknowledgements are missing.
        ClosedError: the node was closed meanwhile, and not by another drain.
    """
    began_at = monotonic()
    drain = runtime.drain
    timeout_s = max(timeout_s, 0.0)
    deadline = began_at + timeout_s
    flush_at = deadline - min(FLUSH_SHARE * timeout_s, FLUSH_MAX_S)
    try:
        await _leave_channels(runtime, flush_at)
        try:
            left_s = flush_at - monotonic()
            # Once the work is finished, `seal_if_idle` stops the services and seals the node.
            await wait_until(runtime.bell, drain.seal_if_idle, timeout_s=left_s, again_s=POLL_S)
        except TimeoutError:
            drain.warn_of_busy_loops()
            with suppress(TimeoutError):
                left_s = (deadline - monotonic()) / 2
                await wait_until(
                    runtime.bell, drain.stop_services, timeout_s=left_s, again_s=POLL_S
                )
            drain.seal()
        runtime.request_acks()  # asks the peers to acknowledge all messages now
        with suppress(TimeoutError):
            left_s = deadline - monotonic()
            await wait_until(runtime.bell, drain.is_flushed, timeout_s=left_s, again_s=POLL_S)
        drain.end(deadline)  # sets `drain.undelivered`: the unacknowledged messages, by peer
    except ClosedError:
        # If a concurrent drain has finished and closed the node, this call shares its result.
        if drain.undelivered is None:
            raise
    if drain.undelivered:
        raise DrainError(publications=drain.undelivered, waited_s=monotonic() - began_at)


async def _leave_channels(runtime: Runtime, until: float) -> None:
    """End the memberships of this node's clients, and wait until the peers have confirmed that."""
    runtime.drain.begin()  # refuses new clients and joins
    for _ in runtime.drain.leave_channels():  # one batch for each step
        await yield_gil()
    await pause()  # let a task that was just created enter its loop, so that it counts as work
    runtime.request_acks()
    # If members of queue groups (*workers*) have left, peers may have jobs to resend to them. The
    # wait then also outlasts a broken link.
    steps = leaves_confirmed(runtime.dispatcher, until, has_workers=runtime.drain.has_workers)
    await run_steps(runtime, steps)


def drain_in_background(runtime: Runtime, timeout_s: float) -> None:
    """Start to drain and close the node. Idempotent, and safe in a signal handler: no locks."""
    status = runtime.status
    if status.closing or runtime.drain.in_background:
        return

    def drain_and_stop() -> None:
        try:
            run(wait_until_drained(runtime, timeout_s))
        except DrainError as error:
            log.warning("%s: %s", status.name, error, extra=log_fields("drain_failed", status.name))
        except ClosedError:
            pass
        finally:
            runtime.stop()

    def start_thread() -> None:
        try:
            thread(drain_and_stop, f"crdtpubsub-{status.name}-drain").start()
        except RuntimeError:  # out of threads
            runtime.stop()
            raise

    # The I/O thread starts the new thread, since `Thread.start` takes locks.
    runtime.call_soon("drain", start_thread)
    status.begin_drain()
    runtime.drain.in_background = True
