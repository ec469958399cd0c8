"""`TestClient`, a browser for the tests of an application.

The client plays both the browser and the ASGI server: it puts the browser's frames into the queue
that the application receives from, and `_take` is the `send` that the application calls.

A text frame of the Phoenix protocol is `[join_ref, ref, topic, event, payload]`. `ref` pairs a
reply with its request, and `join_ref` names the join to which a frame belongs. The server ends a
topic with `frames.CLOSE` (for good) or `frames.ERROR` (a real browser would rejoin).
"""

import asyncio
import base64
import json
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from itertools import count as numbers
from typing import Any, Self
from urllib.parse import urlencode
from uuid import UUID

from crdtpubsub import ClosedError
from crdtpubsub._api.for_integrations import check_interval
from crdtpubsub._util.text import text_of
from crdtpubsub.asgi import frames
from crdtpubsub.asgi.channels import SUBPROTOCOL, TOKEN
from crdtpubsub.asgi.lifespan import Application
from crdtpubsub.asgi.types import PushError


class _Topic:
    """What a browser knows of a topic since its last join."""

    def __init__(self, join_ref: str) -> None:
        self.join_ref = join_ref
        self.joined = True
        self.is_leaving = False
        self.closed_with: dict[str, Any] | None = None  # the payload of `CLOSE`, after a removal
        self.events: defaultdict[str, deque[Any]] = defaultdict(deque)
        # The id (`phx_ref`) of each connection -> its user's key and metadata. It is None until the
        # first presence list has arrived.
        self.online: dict[str, tuple[str, dict[str, Any]]] | None = None

    def take(self, join_ref: object, event: str, payload: Any) -> None:
        if event in {frames.CLOSE, frames.ERROR}:
            if join_ref == self.join_ref:  # else it ends an earlier join of this topic
                self.joined = False
                was_removed = event == frames.CLOSE and not self.is_leaving
                self.closed_with = payload if was_removed else None
        elif event == "presence_state":
            self.online = _by_ref(payload)
        elif event == "presence_diff" and self.online is not None:
            self.online |= _by_ref(payload["joins"])
            for ref in _by_ref(payload["leaves"]):
                del self.online[ref]
        else:
            self.events[event].append(payload)

    def people(self) -> dict[str, list[dict[str, Any]]]:
        found: dict[str, list[dict[str, Any]]] = {}
        for key, meta in (self.online or {}).values():
            found.setdefault(key, []).append(meta)
        return found


def _by_ref(people: dict[str, Any]) -> dict[str, tuple[str, dict[str, Any]]]:
    """Return the key and the metadata of each connection in a presence list, by its `phx_ref`."""
    found = {}
    for key, person in people.items():
        for meta in person["metas"]:
            ref = meta.pop("phx_ref")
            found[ref] = (key, meta)
    return found


class TestClient:
    """A simulated browser for tests, which calls an ASGI application without a server.

    ```
    async with TestClient(app, "/socket", token="ann") as ann:
        await ann.join("room:1")
        await ann.push("room:1", "message", {"text": "hi"})
        assert await ann.receive("room:1") == {"text": "hi", "from": "ann"}
    ```

    Frames pass through the middleware and the limits as those of a real browser do. The client
    sends no heartbeats, does not rejoin automatically, and does not run the ASGI lifespan.

    The following errors are common to its methods.

    Raises:
        ClosedError: the application has refused or closed the connection, or the client is not in
            the topic: it has not joined it, has left it, or was removed.
        TimeoutError: the expected frame did not arrive within `timeout`.
    """

    __test__ = False  # pytest would collect it

    def __init__(
        self,
        app: Application,
        path: str = "/socket",
        *,
        token: str | None = None,
        params: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 10.0,
    ) -> None:
        """Configure a connection; `async with` opens it.

        Args:
            app: a `Channels`, or the whole application that serves one.
            path: the first argument of `Socket` in the browser.
            token: its `authToken`, which becomes `Join.token`.
            params: its `params`, which become `Join.query`.
            headers: the headers of the request, such as `cookie` and `origin`.
            timeout: seconds that each call waits.
        """
        path = f"{path.rstrip('/')}/websocket"
        named = {"host": "testserver"} | {k.lower(): v for k, v in (headers or {}).items()}
        # As in a browser, the token travels as a WebSocket subprotocol, after the prefix `TOKEN`.
        bearer = base64.b64encode((token or "").encode("latin-1")).decode().rstrip("=")
        self._scope = {
            "type": "websocket",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": "1.1",
            "scheme": "ws",
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": urlencode({**(params or {}), "vsn": "2.0.0"}).encode(),
            "headers": [(k.encode("latin-1"), v.encode("latin-1")) for k, v in named.items()],
            "subprotocols": [] if token is None else [SUBPROTOCOL, TOKEN + bearer],
            "client": ("127.0.0.1", 50_000),
            "server": ("testserver", 80),
        }
        self._app = app
        self._timeout_s = timeout
        self._task: asyncio.Future[None] | None = None
        self._to_app: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self._changed = asyncio.Event()
        self._accepted = False
        self._why_closed: str | None = "the client is not connected: use `async with`"
        self._close_code: int | None = None
        self._refs = map(str, numbers(1))
        self._replies: dict[object, tuple[str, Any]] = {}  # ref -> status, response
        self._topics: dict[str, _Topic] = {}

    async def __aenter__(self) -> Self:
        self._why_closed = None
        self._to_app.put_nowait({"type": "websocket.connect"})
        self._task = asyncio.ensure_future(self._app(self._scope, self._to_app.get, self._take))
        self._task.add_done_callback(lambda _: self._disconnect("the application has returned"))
        try:
            await self._until(lambda: self._accepted, "handshake response")
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Disconnect, wait for the application and its `on_leave`, and raise its error, if any."""
        self._disconnect("the client is closed")
        task, self._task = self._task, None
        if task is not None:
            await asyncio.wait_for(task, self._timeout_s)

    async def join(self, topic: str, params: Mapping[str, Any] | None = None) -> None:
        """Join a topic, and wait for the presence list.

        Args:
            topic: the topic, such as `room:1`.
            params: what `authorize` gets as `Join.params`.

        Raises:
            PushError: the join was refused; its `reason` is `unauthorized`, for example.
        """
        state = self._topics[topic] = _Topic(next(self._refs))
        try:
            await self._call(state, topic, frames.JOIN, params or {})
        except PushError:
            state.joined = False
            raise
        await self._until(lambda: state.online is not None, "presence list", topic)

    async def leave(self, topic: str) -> None:
        """Leave a topic."""
        state = self._topic(topic)
        state.is_leaving = True
        await self._call(state, topic, frames.LEAVE, {})
        state.joined = False

    async def push(
        self, topic: str, event: str, payload: Mapping[str, Any] | bytes | None = None
    ) -> Any:
        """Send an event, and return the reply: a dict, or bytes.

        Args:
            topic: the topic, such as `room:1`.
            event: the name of the event.
            payload: a dict, or bytes for an `ArrayBuffer`. None: `{}`.

        Raises:
            PushError: the reply is an error, with that `reason`. Without a join it is `unmatched
                topic`.
        """
        state = self._topics.get(topic) or _Topic(join_ref="")
        return await self._call(state, topic, event, {} if payload is None else payload)

    async def receive(self, topic: str, event: str = "message") -> Any:
        """Return the payload of the next event of that name in a topic: a dict, or bytes.

        Args:
            topic: the topic, such as `room:1`.
            event: the name of the event. Events of other names stay in their queues.
        """
        queue = self._topic(topic).events[event]
        await self._until(lambda: queue, f"event {event!r} in {topic!r}", topic)
        return queue.popleft()

    async def receive_nothing(
        self, topic: str, event: str | None = None, *, timeout: float = 0.1
    ) -> bool:
        """Return True if a topic has no unread event, and none arrives within `timeout`.

        Use it as `assert await bob.receive_nothing("room:1")`. An event that arrives stays queued
        for `receive`. Replies and changes of the presence list do not count. The check also works
        after a refused join, a leave or a removal, while the connection is open.

        Args:
            topic: the topic, such as `room:1`.
            event: check only events of this name. None: all events.
            timeout: seconds to wait.

        Raises:
            ClosedError: the connection is closed, or the client has never tried to join the topic.
            ConfigError: `timeout` is not a number of seconds.
        """
        check_interval(timeout, "timeout")
        queues = self._topic(topic).events

        def has_event() -> bool:
            return any(queues.values()) if event is None else bool(queues[event])

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._wait(has_event)
        return not has_event()

    async def presences(
        self, topic: str, count: int | None = None, *, key: str | int | UUID | None = None
    ) -> dict[str, list[dict[str, Any]]]:
        """Return this browser's presence list for a topic, in the format of `Channels.presences`.

        Args:
            topic: the topic, such as `room:1`.
            count: wait until exactly this many users are listed. Changes take about 50 ms to
                arrive.
            key: count the connections (tabs) of this user instead.
        """
        state = self._topic(topic)

        def is_complete() -> bool:
            counted = state.people() if key is None else state.people().get(text_of(key), ())
            return state.joined and count in {None, len(counted)}

        what = "users" if key is None else f"connections of {key!r}"
        await self._until(is_complete, f"list of {count} {what} in {topic!r}", topic)
        return state.people()

    async def removed(self, topic: str) -> str | None:
        """Wait until `remove` or `close_topic` has ended a topic, and return the reason, or None.

        `receive` still returns the earlier events.
        """
        state = self._topic(topic)
        await self._until(lambda: state.closed_with is not None, f"removal from {topic!r}", topic)
        return (state.closed_with or {}).get("reason")

    async def disconnected(self) -> int:
        """Wait until the application has closed the connection, and return the close code.

        The code is 3000 after `disconnect`, and when `Presence.expires_at` has passed.
        """
        await self._until(lambda: self._close_code is not None, "close frame")
        assert self._close_code is not None
        return self._close_code

    def _topic(self, topic: str) -> _Topic:
        if topic not in self._topics:
            raise ClosedError(f"the client has not joined {topic!r}")
        return self._topics[topic]

    async def _call(
        self, state: _Topic, topic: str, event: str, payload: Mapping[str, Any] | bytes
    ) -> Any:
        ref = next(self._refs)
        if isinstance(payload, bytes):
            self._send(frames.binary(frames.PUSH, [state.join_ref, ref, topic, event], payload))
        else:
            self._send(json.dumps([state.join_ref, ref, topic, event, dict(payload)]))
        await self._until(lambda: ref in self._replies, f"reply to {event!r} in {topic!r}")
        status, response = self._replies.pop(ref)
        if status != "ok":
            raise PushError(response["reason"])
        return response

    async def _until(self, holds: Callable[[], object], what: str, topic: str = "") -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._wait(holds, topic)
        except TimeoutError:
            raise TimeoutError(f"no {what} arrived within {self._timeout_s} s") from None

    async def _wait(self, holds: Callable[[], object], topic: str = "") -> None:
        """Wait until `holds()`; raise if the connection closes, or `topic` is given and ends."""
        while not holds():
            if self._why_closed is not None:
                raise ClosedError(self._why_closed)
            if topic and not self._topics[topic].joined:
                raise ClosedError(f"the client is not in {topic!r} any more")
            self._changed.clear()
            await self._changed.wait()

    # ---------------------------------------------------------------- the part of the server

    def _send(self, frame: str | bytes) -> None:
        kind = "text" if isinstance(frame, str) else "bytes"
        self._to_app.put_nowait({"type": "websocket.receive", kind: frame})

    def _disconnect(self, why: str) -> None:
        if self._why_closed is None:
            self._why_closed = why
            self._to_app.put_nowait({"type": "websocket.disconnect", "code": 1000})
            self._changed.set()

    async def _take(self, sent: MutableMapping[str, Any]) -> None:
        self._changed.set()
        if sent["type"] == "websocket.accept":
            self._accepted = True
        elif not self._accepted:
            self._disconnect("the application has refused the connection")
        elif sent["type"] == "websocket.close":
            self._close_code = sent.get("code", 1000)
            self._disconnect(f"the connection was closed with code {self._close_code}")
        else:
            join_ref, ref, topic, event, payload = _read(sent.get("text") or sent["bytes"])
            if event == frames.REPLY:
                self._replies[ref] = payload["status"], payload["response"]
            elif topic in self._topics:
                self._topics[topic].take(join_ref, event, payload)


def _read(frame: str | bytes) -> Any:
    """Return the five parts of a frame from the server."""
    if isinstance(frame, str):
        return json.loads(frame)
    if frame[0] == frames.BROADCAST:
        (topic, event), data = frames.split_binary(frame, count=2)
        return None, None, topic, event, data
    (join_ref, ref, topic, status), data = frames.split_binary(frame, count=4)
    return join_ref, ref, topic, frames.REPLY, {"status": status, "response": data}
