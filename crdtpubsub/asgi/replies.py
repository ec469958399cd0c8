"""Lets a handler that is running answer before its topic or its socket is closed.

Browsers use the Phoenix protocol. A browser joins a *topic*, which is its name for a channel, and
pushes events to it. A *handler* is the application's function for such an event. The server sends
the frame `phx_close` when it has removed the browser from the topic. For example:

    1. A browser pushes "delete_room", and the handler removes all users from the topic.
    2. The server must send that browser both the handler's reply and `phx_close`.
    3. At `phx_close`, the browser's library discards the topic, and ignores later replies. The page
       would get a timeout for an action that has succeeded. So `phx_close` waits for the reply.

The removal itself does not wait: meanwhile the browser can neither receive nor push events.

The wait is limited to `BRIEF_S`. Each call that removes users first calls `expect_reply`, which
raises the limit to `REMOVING_S` for the handler that makes this call.
"""

import asyncio
from collections.abc import Callable, Collection
from contextvars import ContextVar
from typing import Final

from crdtpubsub import Node, Scope
from crdtpubsub._api.for_integrations import TRANSFER_TRIPS, with_round_trips

BRIEF_S: Final = 0.6
"""The limit for a handler that has made no removal call. It may still have caused the removal, by
asking another process for it. So the round trips of that removal and its answer are added."""

REMOVING_S: Final = 10.0
"""The limit for a handler that has made a removal call. A browser waits this long for a reply."""


class HandlerCall:
    """One run of a handler, and what waits for its reply."""

    __slots__ = ("_actions", "_timer", "wait_s")

    def __init__(self, node: Node | Scope) -> None:
        self.wait_s = with_round_trips(node, BRIEF_S, TRANSFER_TRIPS)
        self._actions: tuple[Callable[[], object], ...] = ()
        self._timer: asyncio.TimerHandle | None = None

    def after_reply(self, action: Callable[[], object]) -> None:
        """Call `action` right after the reply, or after `wait_s`."""
        self._actions += (action,)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.wait_s, self.end)

    def end(self) -> None:
        """Run the waiting actions, because the reply was sent or the time is up."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            actions, self._actions = self._actions, ()
            for action in actions:
                action()


handling: Final = ContextVar[HandlerCall | None]("handling", default=None)
"""The call of the handler that runs in this task, if any."""


def expect_reply() -> None:
    """Raise the limit for the handler that runs in this task, if any: it may remove its user."""
    if (call := handling.get()) is not None:
        call.wait_s = REMOVING_S


async def wait_for_replies(calls: Collection[HandlerCall]) -> None:
    """Wait until these handlers have answered, or their time is up."""
    answered = {call: asyncio.Event() for call in calls}
    for call, event in answered.items():
        call.after_reply(event.set)
    for event in answered.values():
        await event.wait()
