"""The adapter for NATS: one connection publishes and subscribes.

nats-py logs in and answers pings. The adapter writes the commands PUB and SUB itself, and takes
messages out of the input before nats-py sees it.

The caller gives each message a *tag*, to learn whether it had a subscriber. The message's
reply subject ends with that tag. If there is no subscriber, the server sends the status "no
responders" to the reply subject, and the adapter reports the tag to `on_nobody`.

`subscribe` sends one large message to a subject without subscribers, which tests two things:

1. The server must accept a message of that size. Otherwise it closes the connection.
2. The server should answer with "no responders". `subscribe` returns whether it did.

The base class provides `publish`, which writes the result of `command` to `outbound`; `_loop`, the
event loop in which nats-py runs; and `_listener`, the session that gets messages and failures.
"""

from collections.abc import Sequence
from typing import Any, Final

from nats.aio.client import Client as Library
from nats.aio.client import RawCredentials
from nats.errors import ConnectionClosedError, Error, NoServersError, StaleConnectionError

from crdtpubsub._transport.base import FRAME_BYTES_MAX
from crdtpubsub._transport.broker.causes import PAYLOAD_ADVICE
from crdtpubsub._transport.broker.client import BrokerClient, LoginFiles, UnusableError
from crdtpubsub._transport.broker.framing import MESSAGE, NOBODY, Framer, cut_nats
from crdtpubsub._util.requirements import require_version

# Despite tls://, an older nats-py sends the password in plain text if the server asks for no TLS.
require_version("crdtpubsub", "nats-py", "2.17")

_NO_TIMEOUT_S: Final = 3600
"""Passed where nats-py needs a timeout. The caller of the adapter applies the real ones."""
_TEST_BYTES: Final = 65 * 1024
"""The size of the test message: a full frame. `max_payload` shows only the limit of the server.
An account may have a lower one, which the server names after the login, and nats-py ignores."""
_SIZE_RESETS_MAX: Final = 3
"""A server rejects a message that is too large with an error, and resets the connection. The reset
often overtakes the error. So this many resets in a row during the test count as that error. Each
connection has a new adapter, so the count is kept in the URL's `size_resets`."""
_RESETS: Final = (OSError, ConnectionClosedError, StaleConnectionError)
"""The errors for a connection that has ended without a reason from the server."""
_TEST_TAG: Final = "counted"
"""The tag of the test message."""


class NatsAdapter(BrokerClient):
    _last_error: Exception | None = None
    _is_testing_size = False  # True from the test message until it has passed or failed
    _reports_nobody = False  # the server has answered that message with "no responders"

    async def connect(self, subject: str, files: LoginFiles) -> None:
        url = self._url
        self._connection = connection = Library()
        self._reply_prefix = f"{subject}."
        login: dict[str, Any]
        if url.username and url.password:
            login = {"user": url.username, "password": url.password}
        else:
            login = {"token": url.username or url.password or None}
        if files.credentials:
            login["user_credentials"] = RawCredentials(files.credentials)
        try:
            connecting = connection.connect(
                url.label,
                name="crdtpubsub",
                no_echo=True,  # so this node's own subscriptions do not count as subscribers
                tls=files.tls,
                # Our connection accepts the server's INFO line before or after the TLS handshake.
                tls_handshake_first=url.uses_tls,
                error_cb=self._on_error,
                closed_cb=self._on_closed,
                allow_reconnect=False,  # it would buffer frames, and hide the outage
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=_NO_TIMEOUT_S,
                pending_size=0,
                **login,
            )
            # `connection` is nats-py's client. `connection_of` awaits its login, and returns the
            # transport below it, through which this adapter reads and writes the socket.
            self.inbound = self.outbound = await self._loop.connection_of(connecting)
        except NoServersError as error:  # it hides the cause, which `_on_error` has kept
            url.size_resets = 0  # only consecutive resets count, and this failure is not one
            raise self._last_error or error from None
        if not connection.is_connected:  # nats-py returns if anything but a PONG comes first
            raise ConnectionError("the login was interrupted, or this process was too slow for it")
        version = connection.connected_server_version
        if (version.major, version.minor) < (2, 2):
            raise UnusableError(f"NATS must be 2.2 or later, got {version.major}.{version.minor}")
        if connection.max_payload < FRAME_BYTES_MAX:
            raise UnusableError(
                f"its max_payload must be at least {FRAME_BYTES_MAX}, got {connection.max_payload}"
            )
        self._framer = Framer(cut_nats)
        self.inbound.on_data = self._on_data
        # Subscribe to all reply subjects. The last field of SUB is the id of the subscription.
        self.outbound.write(f"SUB {self._reply_prefix}* 0\r\n".encode())

    async def subscribe(self, subjects: Sequence[str]) -> bool:
        for number, subject in enumerate(subjects, 1):
            self.outbound.write(f"SUB {subject} {number}\r\n".encode())
        self._is_testing_size = True
        try:
            # A slow server may still have the `*` subscription of this node's previous connection,
            # which would count as a subscriber. `*` matches one token, so `no.body` has two.
            self.publish(f"{self._reply_prefix}no.body", bytes(_TEST_BYTES), _TEST_TAG)
            await self.ping()
        except (OSError, Error) as failure:
            self._fail(failure)
        if (error := self._connection.last_error) is not None:
            self._fail(error)
        if self._is_testing_size:  # `_fail` has not cleared the flag, so the size test has passed
            self._is_testing_size = False
            self._url.size_resets = 0
        return self._reports_nobody

    def command(self, subject: str, message: bytes, tag: str) -> bytes:
        line = f"PUB {subject} {self._reply_prefix}{tag} {len(message)}\r\n"
        return b"".join((line.encode(), message, b"\r\n"))

    async def ping(self, *, is_receiving: bool = False) -> None:  # noqa: ARG002  (one connection)
        await self._connection.flush(_NO_TIMEOUT_S)

    def _on_data(self, data: bytes) -> None:
        """Handle messages in the thread that has read them, and the rest in the loop's thread."""
        for kind, subject, body in self._framer.feed(data):
            if kind == MESSAGE:
                if not subject.startswith(self._reply_prefix):  # nodes send no replies
                    self._listener.on_message(subject, body)
            elif kind == NOBODY:  # the status "no responders"
                self._loop.call_in_thread(self._on_status, subject.removeprefix(self._reply_prefix))
            else:  # any other input, such as PING or an error, is for nats-py
                self._loop.call_in_thread(self.inbound.to_library, body)

    def _on_status(self, tag: str) -> None:
        if tag == _TEST_TAG:
            self._reports_nobody = True
        else:
            self._listener.on_nobody(tag)

    async def _on_error(self, error: Exception) -> None:
        self._last_error = error
        if self._connection.is_connected:
            self._fail(error)

    async def _on_closed(self) -> None:
        self._fail(self._connection.last_error or OSError("the connection was closed"))

    def _fail(self, error: Exception) -> None:
        """Have the session end the connection, with the first error reported. This does not raise.

        During the size test, also count the resets: see `_SIZE_RESETS_MAX`.
        """
        if self._is_testing_size:
            error = self._connection.last_error or error
            if isinstance(error, _RESETS):
                self._url.size_resets += 1
            else:
                self._url.size_resets = 0
            if self._url.size_resets >= _SIZE_RESETS_MAX:
                error = UnusableError(f"it disconnects at a large message; {PAYLOAD_ADVICE}")
        self._is_testing_size = False
        self._listener.fail(error)
