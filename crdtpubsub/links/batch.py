"""Consecutive publications to one channel, which are encoded and queued together."""

from __future__ import annotations

from typing import Final

from crdtpubsub.names import NAME_BYTES_MAX, NodeId

__all__ = ["GATHERED_BYTES_MAX", "PLACE_BYTES", "PublishBatch"]

GATHERED_BYTES_MAX: Final = 192 * 1024
PLACE_BYTES: Final = 48
"""Overhead charged per payload. The wire needs at most 5 bytes; the higher figure keeps a batch
within the longest array (`wire/limits.py:CHUNK`)."""


class PublishBatch:
    """Publications to one channel that have nothing but a payload, and wait to be encoded."""

    __slots__ = (
        "channel",
        "closed",
        "encoded",
        "head_bytes",
        "left",
        "links",
        "payloads",
        "record",
        "room_bytes",
        "scope",
    )

    def __init__(self, scope: str, channel: str, links: tuple[tuple[NodeId, str], ...]) -> None:
        """Create an empty batch for `links`, which are pairs of node id and endpoint."""
        self.scope = scope
        self.channel = channel
        self.links = links
        self.head_bytes = 2 * NAME_BYTES_MAX + PLACE_BYTES  # upper bound on the record's overhead
        # Never rebind: the publish fast path appends without the lock.
        self.payloads: list[bytes] = []
        self.room_bytes = 0
        # If True, a lock-free publisher must check whether its payload was queued.
        self.closed = True
        self.encoded: list[bytes] = []  # the leading payloads, which `record` encodes
        self.record = b""  # set while `Sender.seal` queues the record
        self.left: list[str] = []  # endpoints whose outboxes still lack `record`

    def take(self, payload: bytes) -> bool:
        """Add `payload` to the batch. Return False if it does not fit."""
        size_bytes = len(payload) + PLACE_BYTES
        if size_bytes > self.room_bytes:
            return False
        self.payloads.append(payload)
        self.room_bytes -= size_bytes
        return True
