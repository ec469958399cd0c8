"""Failed handshakes: which key to try next, when to redial, and how to explain the failure.

ZeroMQ redials a refused or broken connection with back-off. After a failed handshake it either
redials ten times a second with the same key or, after an ERROR or a mechanism mismatch, never
again. The transport therefore schedules these redials itself.
"""

from __future__ import annotations

import errno
import heapq
import random
from typing import Final

import zmq

__all__ = ["FAILED", "NOT_ZMTP", "SILENT", "Retries", "why_inbound", "why_outbound"]

SILENT: Final = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
"""The other side closed the connection, or the handshake timed out."""
FAILED: Final = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL) | int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)

NOT_ZMTP: Final = 0
"""A pseudo-event: the other side does not speak ZMTP, for which ZeroMQ has no event."""

RETRY_MIN_S: Final = 0.1
RETRY_MAX_S: Final = 5.0
"""Bounds of the exponential back-off between rounds through all keys."""

SILENT_ROUNDS: Final = 2
"""Silent rounds before a wrong secret is reported: a peer that hangs up once may be exiting."""

REMEMBERED_MAX: Final = 4096
"""The most endpoints for which a working key other than the first is remembered."""

_MECHANISM_DIFFERS: Final = int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)


class Retries:
    """Per endpoint: the key to dial with, and the time to dial again. Reads no clock."""

    def __init__(self, keys: int) -> None:
        self._keys = max(keys, 1)
        self._other: dict[str, int] = {}  # the key that worked last, where it is not the first
        self._failing: dict[str, _Failing] = {}
        self._due: list[tuple[float, str]] = []  # a heap; may hold stale entries

    def key(self, endpoint: str) -> int:
        """Return the index of the key for the next dial of `endpoint`."""
        failing = self._failing.get(endpoint)
        first = self._other.get(endpoint, 0)
        return first if failing is None else (first + failing.tries) % self._keys

    def failed(self, endpoint: str, now_s: float) -> int:
        """Schedule the next dial. Return the failed rounds through all keys, or 0 mid-round."""
        failing = self._failing.setdefault(endpoint, _Failing())
        failing.tries += 1
        rounds, within = divmod(failing.tries, self._keys)
        failing.due_s = now_s
        if not within:
            wait_s = min(RETRY_MAX_S, RETRY_MIN_S * 2 ** min(rounds - 1, 16))
            failing.due_s += wait_s * random.uniform(0.8, 1.2)  # jitter: links fail together
        heapq.heappush(self._due, (failing.due_s, endpoint))
        return 0 if within else rounds

    def worked(self, endpoint: str) -> None:
        """Remember the key that succeeded, to try it first next time."""
        key = self.key(endpoint)
        self._failing.pop(endpoint, None)
        self._other.pop(endpoint, None)
        if key:
            if len(self._other) >= REMEMBERED_MAX:
                del self._other[next(iter(self._other))]
            self._other[endpoint] = key

    def forget(self, endpoint: str) -> None:
        """Stop redialling `endpoint`, but remember its key."""
        self._failing.pop(endpoint, None)

    def __bool__(self) -> bool:
        """Whether any endpoint waits to be dialled again."""
        return bool(self._due)

    def due(self, now_s: float) -> list[str]:
        """Return the endpoints that are due, once per scheduled dial."""
        found = []
        while self._due and self._due[0][0] <= now_s:
            due_s, endpoint = heapq.heappop(self._due)
            failing = self._failing.get(endpoint)
            if failing is not None and failing.due_s == due_s:
                failing.due_s = float("inf")
                found.append(endpoint)
        return found

    def timeout_s(self, limit_s: float | None, now_s: float) -> float | None:
        """Return the shorter of `limit_s` and the time to the next dial."""
        if not self._due:
            return limit_s
        left_s = max(0.0, self._due[0][0] - now_s)
        return left_s if limit_s is None else min(limit_s, left_s)


class _Failing:
    __slots__ = ("due_s", "tries")

    def __init__(self) -> None:
        self.tries = 0
        self.due_s = float("inf")


def why_outbound(event: int, value: int, rounds: int, *, secret: bool) -> str | None:
    """Explain a failed outgoing handshake, or return None if it is too early to tell."""
    if not rounds or (event == SILENT and (value == errno.EAGAIN or rounds < SILENT_ROUNDS)):
        return None  # EAGAIN is a timeout: the peer may be stopped or busy
    if event == NOT_ZMTP:
        return "the program that listens there is not a node"
    if not secret:
        return "the other side uses a secret or is not a node, and this node has no secret"
    if event == SILENT:
        # Also on a mechanism mismatch: the side that reads the greeting first closes.
        return (
            "it closes the connection: the secret differs or the other side uses none, or it is "
            "not a node"
        )
    if value == _MECHANISM_DIFFERS:
        return "the other side uses no secret or is not a node, and this node has a secret"
    return "the secret differs or the other side uses none"


def why_inbound(value: int, *, secret: bool) -> str:
    """Explain a failed incoming handshake."""
    if not secret:
        return (
            "rejected an incoming connection: the other side uses a secret or is not a node, and "
            "this node has no secret"
        )
    if value == _MECHANISM_DIFFERS:
        return (
            "rejected an incoming connection: the other side uses no secret or is not a node, and "
            "this node has a secret"
        )
    return "rejected an incoming connection: wrong secret"
