"""Counts what happens on a WebSocket, and explains it in the debug log.

The rule: neither a payload nor a credential reaches the log, and no text of a user or of the
application reaches the name of a counter. `browser_counters.py` lists those names.

A *page* is the browser tab at the other end, and a *key* is the id of its user. `CLOSE_CODES`
explains each way in which a socket can close.
"""

from collections import Counter
from itertools import count
from typing import Final

from crdtpubsub import Node, Scope
from crdtpubsub._api.for_integrations import CLOSE_CODES, counters_of
from crdtpubsub.asgi import frames
from crdtpubsub.asgi.frames import Incoming
from crdtpubsub.asgi.inbox import BUSY, SUPERSEDED, TOO_FAST
from crdtpubsub.asgi.tasks import log

JOIN_RESULTS: Final = {
    "unauthorized": "unauthorized",
    "invalid topic": "invalid",
    "invalid payload": "invalid",
    "too many topics": "limit",
    TOO_FAST: "limit",
    BUSY: "limit",
    "shutting down": "shutting_down",
    "internal error": "error",
}
"""The reason of a refused join -> its result. Any other reason counts as `refused`."""

LEAVES: Final = {
    None: "the socket closes",
    frames.CLOSE: "the page has left or joined again, or the server has removed it",
    frames.ERROR: "the page must rejoin",
}
"""The event that ends a topic for a page -> the explanation in the log."""

_numbers: Final = count(1)


class SocketMonitor:
    """Reports on one WebSocket. Without a node, which could not start, it only logs."""

    __slots__ = ("_name", "_number", "_sockets", "_topics", "counters")

    def __init__(self, scope: Node | Scope | None) -> None:
        self.counters = Counter[str]()  # a placeholder, until `use` takes those of a node
        self._number = next(_numbers)
        self._name = f"socket {self._number}"
        # What this socket adds to the gauges `browser_sockets` (0 or 1) and `browser_topics`.
        self._sockets = self._topics = 0
        if scope is not None:
            self.use(scope)

    def use(self, scope: Node | Scope) -> None:
        """Count on this node from now on, and add this socket to its gauges.

        A socket can outlive the shared node, and then continues with the next one.
        """
        counters = counters_of(scope)
        if counters is not self.counters:
            counters["browser_sockets"] += self._sockets
            counters["browser_topics"] += self._topics
            self.counters = counters
            self._name = f"{scope.node.name}: socket {self._number}"

    def rejected(self) -> None:
        """Report a handshake that was rejected."""
        self.counters["browser_closes_403"] += 1
        log.debug("%s was rejected: %s", self._name, CLOSE_CODES["403"])

    def opened(self) -> None:
        """Report an accepted socket."""
        self._sockets = 1
        self.counters["browser_sockets"] += 1
        log.debug("%s is open", self._name)

    def closed(self, code: int | None) -> None:
        """Report a closed socket. `code` is the server's close code; None if the browser closed."""
        closed_by = "browser" if code is None else str(code)
        self._sockets = 0
        self.counters["browser_sockets"] -= 1
        self.counters[f"browser_closes_{closed_by}"] += 1
        log.debug("%s is closed (%s): %s", self._name, closed_by, CLOSE_CODES[closed_by])

    def joined(self, topic: str, key: str) -> None:
        """Report that the page gets the messages of a topic from now on."""
        self._topics += 1
        self.counters["browser_topics"] += 1
        log.debug("%s: user %.300r has joined %r", self._name, key, topic)

    def left(self, topic: str, key: str, event: str | None) -> None:
        """Report that the page has left a topic. `event` is the frame that the server sends it."""
        self._topics -= 1
        self.counters["browser_topics"] -= 1
        log.debug("%s: user %.300r is no longer in %r: %s", self._name, key, topic, LEAVES[event])

    def denied(self, topic: str) -> None:
        """Log that `authorize` has refused a join."""
        log.debug("%s: authorize has returned None for %r", self._name, topic)

    def expired(self, key: str) -> None:
        """Log that a join is refused because the user's credentials have expired."""
        log.debug("%s: the expires_at of user %.300r has passed", self._name, key)

    def failed(self, frame: Incoming, reason: str) -> None:
        """Report an error reply to a join or to an event."""
        if frame.event == frames.JOIN:
            result = JOIN_RESULTS.get(reason, "refused")
            self.counters[f"browser_joins_{result}"] += 1
            log.debug("%s: refused to join %.300r: %.300r", self._name, frame.topic, reason)
        elif reason != SUPERSEDED:  # it is no failure that a newer frame has replaced this one
            result = "failed" if reason == "internal error" else "rejected"
            self.counters[f"browser_events_{result}"] += 1
            text = "%s: event %.300r in %.300r got the error %.300r"
            log.debug(text, self._name, frame.event, frame.topic, reason)
