"""Lets `on_leave` finish when a server stops. ASGI does not say how open WebSockets end then.

- uvicorn disconnects them, and waits for their tasks.
- hypercorn cancels their tasks. As soon as any one has ended, it ends the lifespan, and then
  cancels all other tasks.
- granian leaves them running, and only ends the lifespan, if the application has one.
- Daphne cancels them, and stops its event loop as soon as any one request has ended.

`on_leave` is the application's function that runs when a browser has left a topic. Three things
here give it time:

    stop, stop_all   close connections and wait for it, when their task or the lifespan ends
    LeaveTask        delays its cancellation, when `asyncio.run` cancels all remaining tasks
    the exit hook    runs a stopped event loop again, before the process exits
"""

import asyncio
import atexit
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib import import_module
from typing import Any, Final, Protocol

from crdtpubsub._api.for_integrations import Throttle, log_fields
from crdtpubsub._util.private_parts import private_attribute
from crdtpubsub.asgi.service import BrowserService
from crdtpubsub.asgi.tasks import log

LEAVE_S: Final = 5.0
"""The longest wait for `on_leave`. Docker kills a container 10 s after it has asked it to stop."""

_throttle: Final = Throttle()


class LeaveTask(asyncio.Task[None]):
    """A call of `on_leave`, which gets `LEAVE_S` more when `asyncio.run` cancels all tasks."""

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the task; later, if the event loop has stopped."""
        loop = self.get_loop()
        if loop.is_running() or self.done():
            return super().cancel(msg)
        # `asyncio.run` cancels the remaining tasks while the loop is stopped, and then runs the
        # loop until they have ended. So this timer still fires.
        loop.call_later(LEAVE_S, self._give_up)
        return True

    def _give_up(self) -> None:
        if self.cancel():
            _warn_of_unfinished()


def _warn_of_unfinished() -> None:
    if _throttle.allows("on_leave"):
        log.warning(
            "the server is stopping, and on_leave has not finished after %g s",
            LEAVE_S,
            extra=log_fields("on_leave_unfinished", None),
        )


class Stoppable(Protocol):
    """The WebSocket of one browser."""

    def stop(self) -> Iterable[asyncio.Task[None]]:
        """Leave all topics, and return the calls of `on_leave` that are running."""


_open: Final[dict[Stoppable, tuple[asyncio.AbstractEventLoop, BrowserService]]] = {}
"""The open connections, each with its event loop and the state of the `Channels` that serves it."""


@contextmanager
def stopped_with_server(connection: Stoppable, service: BrowserService) -> Iterator[None]:
    """Register a connection for `stop_all`, and for the exit of the process."""
    _install_exit_hook()
    _open[connection] = asyncio.get_running_loop(), service
    try:
        yield
    finally:
        _open.pop(connection, None)


async def stop(connections: list[Stoppable]) -> None:
    """Stop these connections, and wait up to `LEAVE_S` for their calls of `on_leave`."""
    calls = [call for connection in connections for call in connection.stop()]
    if calls:
        _, unfinished = await asyncio.wait(calls, timeout=LEAVE_S)
        if unfinished:
            _warn_of_unfinished()
    # They stay registered during the wait: if Daphne stops the loop, the exit hook resumes it.
    for connection in connections:
        _open.pop(connection, None)


async def stop_all(service: BrowserService | None = None) -> None:
    """Stop the connections of this event loop: those of one `service`, or all."""
    here = asyncio.get_running_loop()
    connections = [
        connection
        for connection, (loop, its_service) in _open.copy().items()  # other threads change `_open`
        if loop is here and (service is None or its_service is service)
    ]
    await stop(connections)


@cache
def _install_exit_hook() -> None:
    # `atexit` is too late: by then thread pools refuse work, such as that of Django's
    # `sync_to_async`. The hooks of `threading` run earlier, also in the workers of
    # `multiprocessing`. They run in reverse order of registration, and ours must run before the one
    # that shuts the pools down. So the import comes first, because it registers that one.
    with suppress(RuntimeError):  # the main thread has ended, and the server runs in another
        import_module("concurrent.futures.thread")
        register = private_attribute(
            threading,
            "_register_atexit",
            of="threading",
            otherwise="on_leave cannot use thread pools, as sync_to_async does, when Daphne stops",
        )
        (register or atexit.register)(_resume_stopped_loops)


def _resume_stopped_loops() -> None:
    for loop in {loop for loop, _ in _open.copy().values()}:
        if not loop.is_running() and not loop.is_closed():
            loop.run_until_complete(stop_all())
