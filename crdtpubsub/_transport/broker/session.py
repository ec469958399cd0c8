"""One connection to a broker, from the first attempt to its end.

The rule: the first error ends the session, which then closes its sockets and cancels its tasks.
A session never reconnects: `BrokerTransport` creates a new one for each attempt.

A session logs in, subscribes, and then pings the server until an error occurs. Its `client`, the
adapter for Redis or NATS, speaks the protocol, and calls `on_message`, `on_nobody`, `fail` and
`spawn`. With Redis, the adapter has one socket that publishes and a second one that subscribes.
A *subject* is a channel of the broker.

The pings also tell the engine up to which time the broker has worked. The engine needs that to
judge an unresponsive peer: while the broker is stalled, the silence says nothing about the peer.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Any, Final

from crdtpubsub._transport.broker.causes import explain
from crdtpubsub._transport.broker.client import BrokerClient, LoginFiles
from crdtpubsub._transport.broker.lag import BrokerLag
from crdtpubsub._transport.broker.loop import GuestLoop
from crdtpubsub._transport.broker.settings import has_login_files, read_login_files
from crdtpubsub._transport.broker.urls import BrokerUrl
from crdtpubsub._util.system import monotonic

PING_S: Final = 1.0
"""The interval of pings."""
STEP_S: Final = 0.5
STEP_LATE_S: Final = 0.7
"""An answer is awaited in steps of `STEP_S`. If a step takes `STEP_LATE_S` or longer, this process
did not run for a while."""
DOUBTFUL_SHARE: Final = 0.2
"""If other data has moved during a step, or this process did not run, the server may not be at
fault. Only this share of such a step counts as its silence."""
PROMPT_S: Final = 0.25
"""A ping that is answered within this time, plus the round trip, shows that the broker worked when
the ping was sent. After a slower answer, the time of the previous ping is reported instead: the
server may just have resumed from a stall, and the peers' messages may still be on their way."""


class BrokerSession:
    """Owns all tasks of the loop, except the task that calls `run`.

    That includes the tasks that the client library, redis-py or nats-py, starts by itself.
    """

    def __init__(  # noqa: PLR0913
        self,
        loop: GuestLoop,
        url: BrokerUrl,
        adapter: type[BrokerClient],
        lag: BrokerLag,
        subjects: tuple[str, str],
        *,
        pace: Callable[[], float],
        on_connected: Callable[[], None],
        on_subscribed: Callable[[bool], None],
        on_received: Callable[[str, bytes], None],
        on_nobody: Callable[[str], None],
        on_forwarding: Callable[[float], None],
    ) -> None:
        """Prepare the session. `run` connects.

        Args:
            loop: runs the tasks inside the I/O thread, and opens their sockets.
            url: names the server.
            adapter: the client for that kind of server.
            lag: provides the timeouts, and learns from each answer.
            subjects: this node's own subject, and the subject of all nodes.
            pace: returns a factor for `PING_S`.
            on_connected: is called after the login. If it publishes, the server handles that before
                this node's subscriptions.
            on_subscribed: gets whether the server has counted the subscribers of a test
                message correctly. `on_nobody` depends on that count.
            on_received: gets the subject and the bytes of each message.
            on_nobody: gets the tag that the caller gave a message, if that had no subscriber.
            on_forwarding: gets, after each ping, the time up to which the server has worked.
        """
        self._loop = loop
        self._url = url
        self._lag = lag
        self._subjects = subjects
        self.pace = pace
        self.on_connected = on_connected
        self.on_subscribed = on_subscribed
        self.on_received = on_received
        self.on_nobody = on_nobody
        self.on_forwarding = on_forwarding

        self._received_at = -inf
        self._tasks: list[asyncio.Task[None]] = []  # the loop keeps only weak references
        self._pinging = asyncio.Lock()
        self._has_subscribed = False
        self.client = adapter(loop, url, self)
        self._ended: asyncio.Future[BaseException] = loop.create_future()  # gets the first error

    def on_message(self, subject: str, data: bytes) -> None:
        self._received_at = monotonic()
        self.on_received(subject, data)

    def fail(self, error: BaseException) -> None:
        if not self._ended.done():
            self._ended.set_result(error)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.fail(error)

        task = self._loop.create_task(coroutine)
        self._tasks.append(task)
        task.add_done_callback(on_done)

    async def run(self) -> tuple[str, bool]:
        """Serve until the connection ends; return why, and whether retrying is pointless."""
        self._loop.newest = None  # the loop stores the connection of each successful dial here
        self.spawn(self._serve())
        try:
            error = await self._ended
        finally:
            self._loop.abort_connections()
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in others:
                    task.cancel()
                await asyncio.wait(others, timeout=0.01)  # nats-py swallows some cancellations
                self._loop.abort_connections()
            with suppress(Exception):
                await self.client.close()
        # If the session has failed early, its last connection may hold the server's reason.
        newest = None if self._has_subscribed else self._loop.newest
        return explain(error, self._url, newest, is_permanent=self.client.is_permanent(error))

    async def flush(self, *, is_receiving: bool = False) -> None:
        """Wait until the server has handled all that was published.

        With Redis, the ping also tests the subscribing socket, unless `is_receiving` says that a
        message has arrived on it since the last ping.
        """
        async with self._pinging:
            asked_at = monotonic()
            await self.client.ping(is_receiving=is_receiving)
            now = monotonic()
            self._lag.on_ping(now - asked_at, now)

    async def _serve(self) -> None:
        began_at = monotonic()
        counts_right = await self._subscribe()
        if self._ended.done():  # the server has denied a subject
            return
        self._has_subscribed = True
        self._lag.on_login(monotonic() - began_at)
        self.on_subscribed(counts_right)
        asked_at = monotonic()
        while True:
            await asyncio.sleep(PING_S * self.pace())
            previously_asked_at = asked_at
            asked_at = monotonic()
            is_receiving = self._received_at > previously_asked_at
            await self._in_time(self.flush(is_receiving=is_receiving))
            was_prompt = monotonic() < asked_at + self._lag.round_trip_s + PROMPT_S
            worked_at = asked_at if was_prompt else previously_asked_at
            if is_receiving:
                # The ping may then have skipped the subscribing socket, which is known to have
                # worked only until its last message.
                worked_at = min(worked_at, self._received_at)
            self.on_forwarding(worked_at)

    async def _subscribe(self) -> bool:
        files = LoginFiles()
        if has_login_files(self._url):
            files = await self._loop.read_files(lambda: read_login_files(self._url))
        if files.password:
            self._url.password = files.password
        own_subject, _subject_of_all = self._subjects
        await self._in_time(self.client.connect(own_subject, files))
        self.on_connected()
        await self._in_time(self.flush())  # what `on_connected` has published must come first
        return await self._in_time(self.client.subscribe(self._subjects))

    async def _in_time[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await `coroutine`; raise `TimeoutError` once the server has sent nothing for too long."""
        loop = self._loop
        silence_s = 0.0
        began_at = monotonic()
        task = loop.create_task(coroutine)
        while not task.done():
            if silence_s >= self._lag.patience_s:  # that limit grows while the server is slow
                self._on_timeout()
                raise TimeoutError("it does not answer; check the address, and whether it uses TLS")
            activity_before = loop.io_events, self._received_at  # `io_events` counts ready sockets
            late_at = loop.time() + STEP_LATE_S
            await asyncio.wait([task], timeout=STEP_S)
            nothing_moved = activity_before == (loop.io_events, self._received_at)
            if nothing_moved and loop.time() < late_at:
                silence_s += STEP_S
            else:
                silence_s += STEP_S * DOUBTFUL_SHARE
        result = task.result()
        self._lag.on_answer(monotonic() - began_at)
        return result

    def _on_timeout(self) -> None:
        """Wait longer at the next attempt if the server may be only overloaded.

        That needs a server that has accepted the connection. With Sentinels (`service`) or a Redis
        Cluster, another server takes over, and a longer wait would only delay the move to it.
        """
        was_accepted = self._loop.newest is not None
        has_failover = self._url.service or self._url.cluster_servers
        if was_accepted and not has_failover:
            self._lag.on_timeout()
