"""The interface between `BrokerSession` and the adapter for one kind of broker.

A *session* is one connection to the broker, from the first attempt to its end. Its *adapter* is a
`BrokerClient` for Redis or for NATS. The session calls `connect` and `subscribe`, then `publish`
and `ping` until an error occurs, and at last `close`. A *subject* is a channel of the broker.

Both brokers can tell a publisher that a subject has no subscriber, which shows that a peer is gone.
So each message has a *tag*, a string that its caller chooses. The adapter passes that tag to
`on_nobody` in this case. Some servers count subscribers wrongly, so `subscribe` tests that.
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from crdtpubsub._transport.broker.connection import BrokerConnection
from crdtpubsub._transport.broker.loop import GuestLoop
from crdtpubsub._transport.broker.urls import BrokerUrl


class UnusableError(Exception):
    """Retrying will not help: the settings of this node or of the server must change."""


@dataclass(slots=True)  # a `Struct` cannot hide a field from `repr`, or from rich's tracebacks
class LoginFiles:
    """The contents of the files that a URL needs. Each is empty if it does not apply."""

    tls: ssl.SSLContext | None = None
    password: str = field(default="", repr=False)
    credentials: str = field(default="", repr=False)


class BrokerListener(Protocol):
    """What an adapter calls on its `BrokerSession`."""

    def on_nobody(self, tag: str, /) -> None:
        """Take the tag of a message that no other client had subscribed to."""

    def on_message(self, subject: str, data: bytes) -> None:
        """Take a message, in the thread that reads `BrokerClient.inbound`."""

    def fail(self, error: BaseException) -> None:
        """End the connection."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a task until the connection ends. An error in the task ends the connection."""


class BrokerClient(ABC):
    """One attempt to use a server. `BrokerSession` applies all timeouts, and closes the sockets."""

    inbound: BrokerConnection
    outbound: BrokerConnection
    """The connections for messages, which may be one object. `outbound` exists after `connect`,
    and `inbound` after `subscribe`."""

    def __init__(self, loop: GuestLoop, url: BrokerUrl, listener: BrokerListener) -> None:
        self._loop = loop
        self._url = url
        self._listener = listener

    @abstractmethod
    async def connect(self, subject: str, files: LoginFiles) -> None:
        """Log in and check the server. The adapter may use subjects that begin with `subject`."""

    @abstractmethod
    async def subscribe(self, subjects: Sequence[str]) -> bool:
        """Return once the server has these subscriptions, and has accepted a test message.

        Return whether the server has counted the receivers of that message correctly.
        """

    @abstractmethod
    def command(self, subject: str, message: bytes, tag: str) -> bytes:
        """Encode a message; `tag` is for `BrokerListener.on_nobody`.

        The caller holds the loop's lock until it has passed the result to `outbound`. An adapter
        may match replies to messages by their order, so no other thread may write in between.
        """

    def publish(self, subject: str, message: bytes, tag: str) -> None:
        """Queue a message, in the loop's thread."""
        with self._loop.lock:
            self.outbound.write(self.command(subject, message, tag))

    @abstractmethod
    async def ping(self, *, is_receiving: bool = False) -> None:
        """Return once the server has handled all that was published.

        Also test the subscribing connection, unless `is_receiving` says that a message has arrived
        on it recently.
        """

    def is_permanent(self, error: BaseException) -> bool:  # noqa: ARG002
        """Return whether an error that `causes.py` does not list shows wrong settings."""
        return False

    async def close(self) -> None:  # noqa: B027
        """Release what is left after the sockets were closed."""
