"""The web socket of one browser."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from time import monotonic
from typing import Any, Final

from crdtpubsub import PayloadError, PayloadTooLargeError, names
from crdtpubsub.asgi import frames
from crdtpubsub.asgi.frames import Incoming
from crdtpubsub.asgi.limits import Pace
from crdtpubsub.asgi.outbox import Outbox, Send
from crdtpubsub.asgi.rooms import Session
from crdtpubsub.asgi.service import Service
from crdtpubsub.asgi.tasks import log
from crdtpubsub.asgi.types import Join, Presence, Push, PushError

Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]

HEARTBEATS: Final = "phoenix"
"""The topic of heartbeats, which nobody can join."""

WAITING_MAX: Final = 32
"""A connection stops reading while this many frames wait for slow handlers."""

IDLE, MALFORMED, TOO_BIG, TOO_SLOW = 1001, 1007, 1009, 1013
"""Codes of close frames."""


class _Worker:
    """A task that handles the frames of one topic, and the frames that wait for the task."""

    __slots__ = ("task", "waiting")

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task
        self.waiting: list[Incoming] = []


class Connection:
    """The web socket of one browser, which can join many topics.

    The frames of a topic are handled in their order. A slow handler holds up neither other topics
    nor heartbeats, and runs to its end even if the browser disconnects.
    """

    __slots__ = (
        "_close_code",
        "_closed",
        "_deadline",
        "_outbox",
        "_query",
        "_scope",
        "_service",
        "_sessions",
        "_token",
        "_waiting",
        "_workers",
    )

    def __init__(
        self,
        service: Service,
        scope: MutableMapping[str, Any],
        send: Send,
        query: dict[str, str],
        token: str | None,
    ) -> None:
        self._service = service
        self._scope = scope
        self._query = query
        self._token = token
        self._outbox = Outbox(send, service.limits.max_pending_bytes, self._too_slow)
        self._sessions: dict[str, Session] = {}
        self._workers: dict[str, _Worker] = {}
        self._waiting = 0  # frames that wait for a worker
        self._deadline = asyncio.timeout(service.limits.idle_s)
        self._close_code = IDLE  # if the deadline passes
        self._closed = False

    async def run(self, receive: Receive) -> None:
        """Handle the frames of the browser until the connection is closed."""
        code: int | None = None
        try:
            async with self._deadline:
                code = await self._read(receive)
        except TimeoutError:
            code = self._close_code
        finally:
            self._leave_all()
            self._outbox.stop()
            for worker in self._workers.values():
                self._service.tasks.keep(worker.task)
        if code is not None:
            await self._outbox.close(code)

    def _leave_all(self) -> None:
        self._closed = True
        for session in tuple(self._sessions.values()):
            session.end()

    def _too_slow(self) -> None:
        """Leave all topics, and close the connection: too much waits to be sent."""
        self._leave_all()
        if not self._deadline.expired():
            self._close_code = TOO_SLOW
            self._deadline.reschedule(0)

    async def _read(self, receive: Receive) -> int | None:
        """Handle frames; return the code to close with, or None if the browser is gone."""
        limits = self._service.limits
        pace, size_max = Pace(limits.events_per_s), limits.frame_bytes_max
        renewed_at = monotonic()
        while True:
            event = await receive()
            if event["type"] != "websocket.receive":
                return None
            now = monotonic()
            if now - renewed_at > limits.idle_s / 8:  # not for each frame: a timer costs 1 us
                renewed_at = now
                idle_at = asyncio.get_running_loop().time() + limits.idle_s * 9 / 8
                self._deadline.reschedule(idle_at)
            data = event.get("text") or event.get("bytes") or ""
            if len(data) > size_max or (
                isinstance(data, str) and not data.isascii() and len(data.encode()) > size_max
            ):
                return TOO_BIG
            try:
                frame = frames.read(data)
            except frames.MalformedFrameError:
                return MALFORMED
            await self._take(frame)
            if delay_s := pace.delay_s(now):
                await asyncio.sleep(delay_s)

    async def _take(self, frame: Incoming) -> None:
        """Handle a frame at once if that is quick, or else in the task of its topic."""
        topic = frame.topic
        worker = self._workers.get(topic)
        if worker is not None:
            worker.waiting.append(frame)
            self._waiting += 1
            while self._waiting >= WAITING_MAX:
                tasks = [one.task for one in self._workers.values()]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        elif frame.event == frames.JOIN:
            topics = self._sessions.keys() | self._workers.keys()
            if topic not in topics and len(topics) >= self._service.limits.topics_max:
                self._fail(frame, "too many topics")
            else:
                self._work(frame)
        elif frame.event in self._service.handlers and topic in self._sessions:
            self._work(frame)
        else:
            await self._handle(frame)

    def _work(self, frame: Incoming) -> None:
        task = asyncio.create_task(self._work_off(frame))
        self._workers[frame.topic] = _Worker(task)

    async def _work_off(self, frame: Incoming) -> None:
        worker = self._workers[frame.topic]
        try:
            await self._handle(frame)
            while worker.waiting:
                self._waiting -= 1
                frame = worker.waiting.pop(0)
                if not self._closed:
                    await self._handle(frame)
        finally:
            del self._workers[frame.topic]

    async def _handle(self, frame: Incoming) -> None:
        """Dispatch a frame by its event, and reply."""
        event, service = frame.event, self._service
        if event == frames.JOIN:
            await self._join(frame)
        elif event == frames.LEAVE:
            self._leave(frame)
        elif event == "heartbeat" and frame.topic == HEARTBEATS:
            self._outbox.put(frames.success(frame, {}))
        elif (session := self._sessions.get(frame.topic)) is None:
            self._fail(frame, "unmatched topic")
        elif event not in service.relay and event not in service.handlers:
            self._fail(frame, "unknown event")
        elif not isinstance(frame.payload, dict | bytes):
            self._fail(frame, "invalid payload")
        else:
            response: dict[str, Any] | bytes | None = {}
            try:
                if event in service.relay:
                    await self._relay(frame, session)
                else:
                    response = await self._call(frame, session)
                self._succeed(frame, {} if response is None else response)
            except PushError as error:
                self._fail(frame, error.reason)
            except Exception:  # noqa: BLE001  (a handler can raise anything)
                log.exception("event %r in topic %r failed", event, frame.topic)
                self._fail(frame, "internal error")

    def _succeed(self, frame: Incoming, response: dict[str, Any] | bytes) -> None:
        if not isinstance(response, dict | bytes):
            raise TypeError(f"a handler must return a dict, bytes or None, got {response!r}")
        if frame.ref is not None:
            self._outbox.put(frames.success(frame, response))

    def _fail(self, frame: Incoming, reason: str) -> None:
        self._outbox.put(frames.failure(frame, reason))

    # ---------------------------------------------------------------- events of the application

    async def _relay(self, frame: Incoming, session: Session) -> None:
        data, service = frame.payload, self._service
        if isinstance(data, dict):
            data = {**data, "from": session.presence.key}
        node, channel = session.rooms.node, session.room.channel
        try:
            await node.publish(channel, data, headers=service.relay[frame.event])
        except (PayloadError, PayloadTooLargeError):  # a lone surrogate, or nested too deeply
            raise PushError("invalid payload") from None

    async def _call(self, frame: Incoming, session: Session) -> dict[str, Any] | bytes | None:
        handler = self._service.handlers[frame.event]
        presence, update = session.presence, session.update
        return await handler(Push(frame.topic, frame.event, frame.payload, presence, update))

    # ---------------------------------------------------------------- joining and leaving

    async def _join(self, frame: Incoming) -> None:
        """Join a topic if the application allows it. This replaces an earlier join."""
        previous = self._sessions.get(frame.topic)
        session: Session | None = None
        try:
            presence = await self._authorize(frame)
            rooms = await self._service.rooms()
            room = await rooms.enter(frame.topic)
            session = Session(rooms, room, presence, frame.join_ref, self._outbox, self._forget)
            await session.join()
        except PushError as error:
            reply = frames.failure(frame, error.reason)
        except Exception:  # noqa: BLE001  (authorize can raise anything)
            log.exception("joining topic %r failed", frame.topic)
            reply = frames.failure(frame, "internal error")
        else:
            reply = frames.success(frame, {})
        if previous is not None:
            previous.end(frames.CLOSE)
        if self._closed:
            if session is not None:
                session.end()
            return
        self._outbox.put(reply)
        if session is not None and not session.ended:
            self._sessions[frame.topic] = session
            session.listen()

    async def _authorize(self, frame: Incoming) -> Presence:
        service, params = self._service, frame.payload
        topic = frame.topic
        if topic in {"", HEARTBEATS} or not names.is_name(service.prefix + topic):
            raise PushError("invalid topic")
        if not isinstance(params, dict):
            raise PushError("invalid payload")
        join = Join(frame.topic, params, self._query, self._token, self._scope)
        presence = await service.authorize(join)
        if presence is None:
            raise PushError("unauthorized")
        if not isinstance(presence, Presence):
            raise TypeError(f"authorize must return a Presence or None, got {presence!r}")
        return presence

    def _leave(self, frame: Incoming) -> None:
        session = self._sessions.get(frame.topic)
        self._outbox.put(frames.success(frame, {}))
        if session is not None and frame.join_ref in (None, session.join_ref):
            session.end(frames.CLOSE)  # the leave of an earlier join ends nothing

    def _forget(self, session: Session) -> None:
        if self._sessions.get(session.room.topic) is session:
            del self._sessions[session.room.topic]
