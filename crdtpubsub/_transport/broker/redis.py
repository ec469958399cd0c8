"""The adapter for Redis and Valkey: one connection subscribes, and another pipelines PUBLISH.

Each connection has two objects: redis-py's, which logs in and parses replies, and the transport
below it. The adapter writes PUBLISH to the transport itself. It also reads the input first, and
passes to redis-py only what it does not handle:

    connection    redis-py's object   transport   the adapter handles   redis-py parses
    publishing    `_publisher`        `outbound`  counts of receivers   answers about the role
    subscribing   `_subscriber`       `inbound`   messages              replies to SUBSCRIBE, PING

The rule: Redis replies in the order of the commands, so each reply on the publishing connection
belongs to the oldest entry of `_unanswered`.

A *subject* is a Redis channel, and each node subscribes to its own address as one. The reply to
PUBLISH counts the receivers. If no other client is among them, the peer may be gone. The adapter
then calls the listener's `on_nobody` with the message's *tag*, a string that the caller chose.
Some servers count wrongly, so the adapter first publishes to a subject that only it has subscribed
to, and expects the count 1.

All nodes must use the same server, the primary. So the publishing connection also asks the server
for its *role*, primary or replica. That question serves as the ping, and reveals a failover.

The coroutines run in `_loop`, an event loop in the I/O thread. An application's thread may also
publish, and read messages. `_loop.lock` guards the connections against that.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from redis.exceptions import (
    AskError,
    AuthenticationError,
    BusyLoadingError,
    ClusterDownError,
    InvalidResponse,
    OutOfMemoryError,
    ResponseError,
    TryAgainError,
)

from crdtpubsub._transport.broker.client import (
    BrokerClient,
    BrokerListener,
    LoginFiles,
    UnusableError,
)
from crdtpubsub._transport.broker.framing import COUNT, MESSAGE, OTHER, Framer, cut_redis
from crdtpubsub._transport.broker.loop import GuestLoop
from crdtpubsub._transport.broker.redis_servers import (
    RECHECK_S,
    SLOT_SUFFIX,
    Sentinels,
    ask,
    connection_to,
    fields_of,
    slot_owner,
)
from crdtpubsub._transport.broker.urls import BrokerUrl, Server
from crdtpubsub._util.requirements import require_version
from crdtpubsub._util.system import monotonic

require_version("crdtpubsub", "redis", "8.2")

_ROLE_QUESTIONS: Final = ((b"HELLO", b"2"), (b"INFO",), (b"PING",))
"""The first of these commands that a server answers serves as its ping. HELLO needs no permission,
but requires Redis 6."""

_TRANSIENT_ERRORS: Final = (OutOfMemoryError, AskError, ClusterDownError, TryAgainError)

_TEST_TAG: Final = "counted"
"""The tag, and the end of the subject, of the message that tests the server's count."""

_QUESTION: Final = ("", False)
"""The entry of `_unanswered` for a question about the role."""

STALLED_S: Final = 0.5
"""If the login takes longer than this, the server may have been paused, and replaced meanwhile. It
would still call itself the primary for about 10 s, so the Sentinels are asked again."""

COUNTS_S: Final = 0.05
"""In a stream of messages, their counts of receivers are read this often. Otherwise each count
would wake the I/O thread."""


class RedisAdapter(BrokerClient):
    def __init__(self, loop: GuestLoop, url: BrokerUrl, listener: BrokerListener) -> None:
        super().__init__(loop, url, listener)
        self._connections: list[Any] = []
        self._sentinels: Sentinels | None = None
        self._suffix = ""  # appended to all subjects in a Redis Cluster, to put them in one slot
        self._role_question: tuple[bytes, ...] = ()
        self._subjects: Sequence[str] = ()
        self._test_subject = ""
        self._verb = "$7\r\nPUBLISH"  # encoded in RESP
        self._messages = Framer(cut_redis)  # for the subscribing connection
        self._replies = Framer(cut_redis)  # for the publishing connection
        self._replied_at = -inf
        self._unanswered = deque[tuple[str, bool]]()
        """The commands on the publishing connection that await a reply, oldest first. A message
        is its tag, and whether this node subscribes to its subject too."""
        self._role_answers = deque[asyncio.Future[None]]()  # one for each open role question
        self._notices = asyncio.Semaphore(0)
        """Counts the replies on the subscribing connection: to SUBSCRIBE, and to PING."""
        self._failover_suspected = asyncio.Event()
        self._test_count = -1  # the server's count for the test message; -1: not known yet
        self._unreported: list[str] = []  # tags for `on_nobody`, kept until that count is known

    # ---------------------------------------------------------------- the server

    async def connect(self, subject: str, files: LoginFiles) -> None:  # noqa: ARG002
        url = self._url
        self._loop.tls = files.tls  # redis-py accepts no `SSLContext`
        if url.service:  # the URL lists Sentinels, which know the primary by this name
            self._sentinels = Sentinels(url)
            self._connections += self._sentinels.connections.values()
            server = await self._sentinels.find_primary()
        elif url.cluster_servers:  # an earlier connection has listed the servers of a Redis Cluster
            server = url.cluster_servers.pop(0)
            url.cluster_servers.append(server)  # the next attempt begins with another server
        else:
            server = url.servers[0]
        dialled_at = monotonic()
        about = await self._open_publisher(server)
        if self._sentinels is not None and monotonic() - dialled_at > STALLED_S:
            await self._sentinels.check_primary(server)
        if about.get(b"mode") == b"sentinel":
            raise UnusableError("this is a Sentinel; use redis+sentinel://host[,host]/0/name")
        if about.get(b"mode") == b"cluster":
            server, about = await self._move_to_slot(server, about)
        elif url.cluster_servers and server != url.servers[0]:
            # This address is not from the URL. It was learned from the Cluster, and has left it.
            host, _port = server
            raise OSError(f"{host} is no longer a server of this Redis Cluster")
        _check_primary(about)
        self._subscriber = self._open(server)
        self.outbound.on_data = self._on_replies
        self._listener.spawn(self._read_roles())

    def _open(self, server: Server) -> Any:
        url = self._url
        connection = connection_to(server, url.username, url.password)
        self._connections.append(connection)
        return connection

    async def _open_publisher(self, server: Server) -> dict[bytes, Any]:
        """Connect, and return what the server says about itself."""
        self._publisher = self._open(server)
        self.outbound = await self._loop.connection_of(self._publisher.connect())
        for question in _ROLE_QUESTIONS:
            self._role_question = question
            with suppress(ResponseError):
                return fields_of(await ask(self._publisher, *question))
        return {}

    async def _move_to_slot(
        self, asked: Server, about: dict[bytes, Any]
    ) -> tuple[Server, dict[bytes, Any]]:
        """Connect to the server of a Redis Cluster that owns the slot of the subjects.

        `asked` is the server that is connected now, and `about` its description. Return the same
        two for the owner. A Cluster needs the sharded commands, SPUBLISH and SSUBSCRIBE.
        """
        version = about.get(b"version", b"7")
        major, _, _ = version.partition(b".")
        if int(major) < 7:
            raise UnusableError(f"Redis Cluster must be 7.0 or later, got {version.decode()}")
        self._verb = "$8\r\nSPUBLISH"
        owner = await slot_owner(self._publisher, asked, self._url)
        self._suffix = SLOT_SUFFIX
        if owner == asked:
            return asked, about
        await self._publisher.disconnect(nowait=True)
        return owner, await self._open_publisher(owner)

    async def _keep_checking(self) -> None:
        """Check for a failover whenever a message has no receiver.

        The peer may have noticed the failover first, and moved to the new primary.
        """
        while await self._failover_suspected.wait():
            self._failover_suspected.clear()
            if self._sentinels is not None:
                self._sentinels.ask_now()  # this ends the connection if they name another primary
            await self._ask_role()
            await asyncio.sleep(RECHECK_S)

    def _ask_role(self) -> asyncio.Future[None]:
        """Send the role question. `_read_roles` completes the future, or ends the connection."""
        if self.outbound.is_closing():
            raise OSError("the connection was closed")
        answered = self._loop.create_future()
        self._role_answers.append(answered)
        with self._loop.lock:  # no other thread may publish between these two steps
            self._unanswered.append(_QUESTION)
            self.outbound.writelines(self._publisher.pack_command(*self._role_question))
        self.outbound.resume_reading()  # `_on_replies` may have paused it
        return answered

    # ---------------------------------------------------------------- as a `BrokerClient`

    async def subscribe(self, subjects: Sequence[str]) -> bool:
        """Subscribe, and return whether the server counts the receivers of PUBLISH correctly."""
        self._test_subject = test_subject = f"{subjects[0]}.{_TEST_TAG}"
        names = [subject + self._suffix for subject in (*subjects, test_subject)]
        self.inbound = await self._loop.connection_of(self._subscriber.connect())
        self.inbound.on_data = self._on_messages
        await self._subscriber.send_command("SSUBSCRIBE" if self._suffix else "SUBSCRIBE", *names)
        self._listener.spawn(self._read_notices())
        for _ in names:  # the server confirms each subscription
            await self._notices.acquire()
        self._subjects = subjects
        self.publish(test_subject, b"", _TEST_TAG)
        await self._ask_role()  # its answer follows the count of the test message
        self._listener.spawn(self._keep_checking())
        if self._sentinels is not None:
            self._sentinels.follow(self._listener)  # keep asking them for the primary
        return self._test_count == 1

    def command(self, subject: str, message: bytes, tag: str) -> bytes:
        """Encode a PUBLISH, and expect its reply.

        The caller holds `_loop.lock` until it has written the result to `outbound`, which keeps
        `_unanswered` in the order of the commands.
        """
        self._unanswered.append((tag, subject in self._subjects))
        name = subject + self._suffix
        head = f"*3\r\n{self._verb}\r\n${len(name)}\r\n{name}\r\n${len(message)}\r\n"
        return b"".join((head.encode(), message, b"\r\n"))

    async def ping(self, *, is_receiving: bool = False) -> None:
        answered = self._ask_role()
        if self._subjects and not is_receiving:  # no recent message shows that `inbound` works
            self.inbound.write(b"*1\r\n$4\r\nPING\r\n")
            await self._notices.acquire()
        await answered

    def is_permanent(self, error: BaseException) -> bool:
        # redis-py has no exception class for BUSY.
        if isinstance(error, _TRANSIENT_ERRORS) or str(error).startswith("BUSY"):
            return False
        return isinstance(error, AuthenticationError | ResponseError | InvalidResponse)

    async def close(self) -> None:
        for connection in self._connections:
            await connection.disconnect(nowait=True)

    # ---------------------------------------------------------------- reading

    def _on_replies(self, data: bytes) -> None:
        """Handle the input of the publishing connection."""
        kind = OTHER  # after the loop: the kind of the last reply
        for kind, _, reply in self._replies.feed(data):
            tag, is_own_subject = self._unanswered.popleft() if self._unanswered else _QUESTION
            own_receivers = 1 if is_own_subject else 0
            if kind != COUNT:
                self.outbound.to_library(reply)  # redis-py parses it, for `_read_roles`
            elif tag == _TEST_TAG:
                self._test_count = int(reply)
            elif int(reply) <= own_receivers:
                self._unreported.append(tag)
        if self._unreported and self._test_count >= 0:
            self._report_nobody()

        # The rest only saves wake-ups: while counts keep arriving, read them every `COUNTS_S`.
        if kind != COUNT:
            return
        now = monotonic()
        is_streaming = now < self._replied_at + 2 * COUNTS_S
        self._replied_at = now
        if is_streaming and _QUESTION not in self._unanswered:  # a ping must not be delayed
            self.outbound.pause_reading()
            self._loop.call_later(COUNTS_S, self.outbound.resume_reading)

    async def _read_roles(self) -> None:
        while True:
            _check_primary(fields_of(await _read(self._publisher)))
            answered = self._role_answers.popleft()
            if not answered.done():
                answered.set_result(None)

    def _report_nobody(self) -> None:
        tags, self._unreported = self._unreported, []
        # A server that counted 0 for the test message would do so for running peers too, so
        # its tags are dropped. A count that is too high causes no false report.
        if self._test_count != 0:
            for tag in tags:
                self._listener.on_nobody(tag)
            self._failover_suspected.set()

    def _on_messages(self, data: bytes) -> None:
        """Handle the input of the subscribing connection, in whichever thread has read it."""
        for kind, name, body in self._messages.feed(data):
            if kind != MESSAGE:  # redis-py parses it in the loop's thread, for `_read_notices`
                self._loop.call_in_thread(self.inbound.to_library, body)
                continue
            subject = name.removesuffix(self._suffix)
            if subject != self._test_subject:
                self._listener.on_message(subject, body)

    async def _read_notices(self) -> None:
        while True:
            match await _read(self._subscriber):
                case [b"sunsubscribe", *_]:
                    raise OSError("the slot for the subjects has moved to another server")
                case _:
                    self._notices.release()


def _check_primary(about: dict[bytes, Any]) -> None:
    """Reject a replica: it accepts PUBLISH, but the nodes on its primary would get nothing."""
    if about.get(b"role") in (b"replica", b"slave"):
        raise OSError("this server is a replica; unless a failover is under way, name the primary")


async def _read(connection: Any) -> Any:
    """Read a reply, and treat LOADING and MISCONF as a PONG.

    A server that loads its data, or cannot write to its disk, fails PING but still publishes.
    """
    try:
        return await connection.read_response(disconnect_on_error=False)
    except BusyLoadingError:
        return b"PONG"
    except ResponseError as error:
        if not str(error).startswith("MISCONF"):
            raise
        return b"PONG"
