"""The frames of one browser that wait to be handled, and the rate limit that admits them.

A *frame* here is one WebSocket message. It names a *topic*, such as `room:1`, and an *event*, which
selects the handler.

The *cost* of a frame is the time that it takes at the rate limit: at 100 events per second, a short
frame costs 0.01 s. All limits here are in such seconds. A `Bucket` is a token bucket of seconds,
and its `debt_s` is the time for which the next frame must wait to stay within the rate.

The application can declare that only the newest frame of an event matters, as for a cursor move.
That is a *latest-only* event, `latest` in the code. Its new frame replaces the one that waits in
the same topic, and is never refused.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field
from typing import Final

from crdtpubsub._util.system import monotonic
from crdtpubsub.asgi import frames
from crdtpubsub.asgi.frames import Incoming
from crdtpubsub.asgi.limits import Bucket
from crdtpubsub.asgi.tasks import start_task

BURST_S: Final = 1.0
"""The frames of this many seconds may arrive at once."""

DELAY_S: Final = 0.5
"""The longest delay of a frame above the rate. This slows a sender that waits for each reply."""

BACKLOG_S: Final = 2.0
"""The frames of this many seconds may wait behind a slow handler: more than a whole burst."""

TURN_S: Final = 0.04
"""A queue yields to other tasks after frames of this cost: by default four short ones."""

TOO_FAST: Final = "too many events"
BUSY: Final = "topic busy"
SUPERSEDED: Final = "superseded"
"""Reasons why a frame is not handled."""


@dataclass(slots=True)
class _Waiting:
    frame: Incoming
    cost_s: float
    due_at: float


@dataclass(slots=True)
class _Queue:
    """The frames of one topic, and the task that handles them."""

    task: asyncio.Task[None]
    waiting: deque[_Waiting] = field(default_factory=deque)
    # The entry of `waiting` for each latest-only event that has one, by the name of the event.
    latest: dict[str, _Waiting] = field(default_factory=dict)
    cost_s: float = 0.0  # the sum over `waiting`


class TopicQueues:
    """A queue for each topic that has frames to handle. A slow one holds up no other."""

    __slots__ = ("_handle", "_latest", "_latest_rate", "_rate", "queues")

    def __init__(
        self, latest: Container[str], handle: Callable[[Incoming], Awaitable[None]]
    ) -> None:
        self._latest = latest  # the names of the latest-only events
        self._handle = handle
        self.queues: dict[str, _Queue] = {}  # by topic
        self._rate = Bucket(BURST_S)
        # Latest-only frames are never refused, so in a shared bucket they would crowd out the rest.
        self._latest_rate = Bucket(BURST_S)

    def put(self, frame: Incoming, cost_s: float, now: float) -> tuple[Incoming, str] | None:
        """Queue a frame, and return None if no frame is dropped.

        Otherwise return the dropped frame, which is this or an older one, and the reason.
        """
        is_latest = frame.event in self._latest
        rate = self._latest_rate if is_latest else self._rate
        queue = self.queues.get(frame.topic)
        delay_s = rate.debt_s(now)
        older = None if queue is None else queue.latest.get(frame.event)
        if queue is not None and older is not None:  # the new frame takes the older one's place
            dropped, older.frame = older.frame, frame
            # Only one of the two frames is handled, so only the higher cost is charged.
            extra_cost_s = cost_s - older.cost_s
            if extra_cost_s > 0:
                rate.spend(now, extra_cost_s)
                queue.cost_s += extra_cost_s
                older.cost_s = cost_s
            return dropped, SUPERSEDED
        if not is_latest and not _is_first_leave(frame, queue):
            if queue is not None and queue.cost_s >= BACKLOG_S:
                return frame, BUSY
            if delay_s > DELAY_S:
                return frame, TOO_FAST
        if queue is None:
            queue = self.queues[frame.topic] = _Queue(start_task(self._work(frame.topic)))
        rate.spend(now, cost_s)
        queue.cost_s += cost_s
        queue.waiting.append(_Waiting(frame, cost_s, now + delay_s))
        if is_latest:
            queue.latest[frame.event] = queue.waiting[-1]
        return None

    async def _work(self, topic: str) -> None:
        queue = self.queues[topic]
        turn_s = 0.0
        try:
            while queue.waiting:
                delay_s = queue.waiting[0].due_at - monotonic()
                if delay_s > 0:
                    await asyncio.sleep(delay_s)
                    if not queue.waiting:  # `clear` was called meanwhile
                        break
                first = queue.waiting.popleft()
                queue.cost_s -= first.cost_s
                queue.latest.pop(first.frame.event, None)
                await self._handle(first.frame)
                turn_s += first.cost_s
                if turn_s >= TURN_S and queue.waiting:
                    turn_s = 0.0
                    await asyncio.sleep(0)
        finally:
            del self.queues[topic]

    def tasks(self) -> list[asyncio.Task[None]]:
        """Return the tasks that handle frames."""
        return [queue.task for queue in self.queues.values()]

    def clear(self) -> None:
        """Drop the frames that wait. Those that are being handled run to their end."""
        for queue in self.queues.values():
            queue.waiting.clear()


def _is_first_leave(frame: Incoming, queue: _Queue | None) -> bool:
    """Return whether this is a leave that does not directly follow another queued leave.

    Such a leave is never refused: the browser would ignore the refusal, and its user would stay
    listed in a topic that the page has left.
    """
    if frame.event != frames.LEAVE:
        return False
    return queue is None or not queue.waiting or queue.waiting[-1].frame.event != frames.LEAVE
