"""Waits of API calls: for outbox space, acknowledgements and replication."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final

from crdtpubsub.concurrency import threads as blocking
from crdtpubsub.concurrency.waits import give_way, next_signal, wait_until
from crdtpubsub.crdt.token import Token
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.replication.tokens import NO_LINK
from crdtpubsub.errors import ClosedError, DrainError, NotSeenError
from crdtpubsub.runtime import Feed, Runtime, Ticket
from crdtpubsub.runtime.core import CLOSE_MAX_S
from crdtpubsub.runtime.runtime import LATE_MAX_S

__all__ = [
    "next_of",
    "wait_for_outcome",
    "wait_for_room",
    "wait_until_closed",
    "wait_until_drained",
    "wait_until_flushed",
    "wait_until_seen",
    "wait_until_seen_here",
]

_NOT_HERE: Final = "the changes have not arrived here yet"


_ASK_AGAIN_S: Final = 0.1


_LEAVE_CONFIRM_S: Final = 1.0
"""Maximum wait of `drain` for peers to confirm that this node's clients have left."""


_POLL_S: Final = 0.02
"""Poll interval, because an acknowledgement that leaves data queued wakes no waiter."""


async def next_of(
    runtime: Runtime,
    feed: Feed[Any],
    ready: Callable[[], bool],
    pause_s: float | None = None,
) -> None:
    """Wait for the next signal of `feed`, unless `ready()` is already true.

    With `pause_s`, wait that long regardless of signals, or until `ready()`.

    The runtime references the feed during the wait. An event loop holds its tasks weakly, so an
    otherwise unreferenced task would be garbage-collected together with its feed.
    """
    reference = feed, object()  # unique, since a feed may have several waiters
    release = partial(runtime.waited_for.discard, reference)
    runtime.check_can_wait()
    try:
        runtime.waited_for.add(reference)
        feed.bell.subscribe(release)  # if the loop closes, the next signal releases the feed
        await next_signal(feed.bell, ready, pause_s, asleep=pause_s is not None)
    finally:
        feed.bell.unsubscribe(release)
        release()


async def wait_for_outcome(ticket: Ticket, timeout_s: float | None = None) -> None:
    """Wait until the ticket has an outcome or the timeout expires."""
    until = None if timeout_s is None else monotonic() + timeout_s
    while not ticket.ready:
        left_s = None if until is None else until - monotonic()
        if left_s is not None and left_s <= 0:
            return
        await next_signal(ticket.bell, lambda: ticket.ready, left_s)


async def wait_for_room(runtime: Runtime, endpoint: str) -> None:
    """Wait while the outbox for `endpoint` is above its high-water mark, unless it stalls."""
    if runtime.cannot_wait():
        return
    config, sender = runtime.config, runtime.core.sender
    asked_at = monotonic()
    while (progress_at := sender.room_at(endpoint)) is not None:
        now = monotonic()
        left_s = max(asked_at, progress_at) + config.publish_stall_s - now
        if left_s <= 0:
            with runtime.core.lock:
                runtime.core.counters["stalled"] += sender.stall(endpoint)
            return
        if now - asked_at >= config.publish_wait_max_s:
            return
        await next_signal(runtime.bell, lambda: sender.room_at(endpoint) is None, left_s)


async def wait_until_closed(runtime: Runtime) -> None:
    """Wait for a stopped node to end, unless the caller stands in the way of its I/O thread."""
    if runtime.cannot_wait() or runtime.log_thread.is_current():
        return
    # A finalizer in the I/O thread may need a lock of the code that a signal has interrupted.
    limit_s = CLOSE_MAX_S + LATE_MAX_S if blocking.here() else None
    try:
        await wait_until(runtime.bell, runtime.ended, timeout_s=limit_s)
    except TimeoutError:
        return  # the node ends once the caller has moved on
    runtime.close()


async def wait_until_drained(runtime: Runtime, timeout_s: float) -> None:
    """Leave every channel, and wait until the peers have acknowledged every publication.

    Raises:
        DrainError: acknowledgements are missing; the caller closes the node.
        ClosedError: the node was closed meanwhile.
    """
    began_at = monotonic()
    own_id = runtime.id
    for scope, listing in runtime.begin_drain():
        rows = ((own_id, channel, client) for channel, client, _, _ in listing)
        while batch := list(islice(rows, runtime.config.slice_births)):
            with contextlib.suppress(ClosedError):  # a scope that was closed meanwhile
                runtime.write(ev.LeaveMany(scope, batch, by_client=True))
            await give_way()
    runtime.request_acks()
    with runtime.core.lock:
        engine = runtime.core.engine
        tokens = [engine.seen_tokens.token(scope) for scope in engine.scopes()]
    for token in filter(None, tokens):
        # A peer's answer arrives after all messages that the peer sent to these clients.
        left_s = max(0.0, min(_LEAVE_CONFIRM_S, began_at + timeout_s - monotonic()))
        with contextlib.suppress(NotSeenError, ClosedError):
            await wait_until_seen(runtime, token, timeout_s=left_s, linked_only=True)
    left_s = max(0.0, began_at + timeout_s - monotonic())
    with contextlib.suppress(TimeoutError):
        await wait_until(runtime.bell, runtime.drained, timeout_s=left_s, again_s=_POLL_S)
    if missing := runtime.undrained():
        runtime.core.close_max_s = 0.0  # `close` must not wait for the same peers again
        raise DrainError(publications=missing, waited_s=monotonic() - began_at)


async def wait_until_flushed(runtime: Runtime, timeout_s: float) -> None:
    """Wait until the peers have acknowledged what was published before.

    Raises:
        DrainError: acknowledgements are missing, or a publication was lost.
    """
    began_at = monotonic()
    backlog = runtime.backlog()
    try:

        def done() -> bool:
            runtime.check()
            with runtime.core.lock:
                return backlog.done

        runtime.request_acks()
        with contextlib.suppress(TimeoutError):
            await wait_until(runtime.bell, done, timeout_s=timeout_s, again_s=_POLL_S)
    finally:
        missing = runtime.missing(backlog)
    if missing:
        waited_s = monotonic() - began_at
        raise DrainError(publications=missing, waited_s=waited_s, closed=False)


async def wait_until_seen(
    runtime: Runtime,
    token: Token,
    *,
    timeout_s: float | None,
    enough: int | None = None,
    linked_only: bool = False,
) -> None:
    """Wait until this node and every live peer (or `enough` peers) have seen the token.

    Raises:
        NotSeenError: `timeout_s` seconds passed.
    """
    runtime.check_can_wait()
    number = runtime.write(ev.AskSeen(token))
    seen_tokens = runtime.core.engine.seen_tokens

    def missing() -> dict[str, tuple[str, str]]:
        runtime.check()
        with runtime.core.lock:
            runtime.core.engine.set_of(token.scope)  # raises if the scope is closed
            confirmed, reasons = seen_tokens.answers(token, number)
            seen_locally = seen_tokens.seen(token)
            names = {peer.node: peer.name for peer in runtime.core.engine.peers()}
        if enough is not None and len(confirmed) >= enough and seen_locally:
            return {}
        lacking = {
            str(node_id): (names.get(node_id, ""), reason)
            for node_id, reason in reasons.items()
            if not (linked_only and reason == NO_LINK)
        }
        if not seen_locally:
            lacking[runtime.id] = (runtime.name, _NOT_HERE)
        if enough is not None and not lacking:
            lacking[""] = (f"{enough - len(confirmed)} more", "fewer peers are alive than wait=")
        return lacking

    try:
        await wait_until(
            runtime.bell,
            lambda: not missing(),
            timeout_s=timeout_s,
            again_s=_ASK_AGAIN_S,
            again=lambda: runtime.write(ev.AskSeen(token, number)),
        )
    except TimeoutError:
        raise NotSeenError(missing=missing(), waited_s=timeout_s) from None
    finally:
        seen_tokens.forget(number)


async def wait_until_seen_here(runtime: Runtime, token: Token, timeout_s: float | None) -> None:
    """Wait until this node has seen the token.

    Raises:
        NotSeenError: `timeout_s` seconds passed.
    """

    runtime.check_can_wait()

    def seen() -> bool:
        runtime.check()
        with runtime.core.lock:
            runtime.core.engine.set_of(token.scope)  # raises if the scope is closed
            return runtime.core.engine.seen_tokens.seen(token)

    try:
        await wait_until(runtime.bell, seen, timeout_s=timeout_s, again_s=_POLL_S)
    except TimeoutError:
        missing = {str(runtime.id): (runtime.name, _NOT_HERE)}
        raise NotSeenError(missing=missing, waited_s=timeout_s) from None
