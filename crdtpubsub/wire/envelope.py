"""Creates envelopes. Each is packed once, for all of its messages."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import ANSWER, DISCARD, REPLY, Envelope

NO_HEADERS: Final[dict[str, str]] = {}
"""Shared by all messages without headers, so never modify it."""

ENVELOPE_BYTES_MAX: Final = 4096


@lru_cache(maxsize=4096)
def envelope_of(  # noqa: PLR0917  (the fields of an envelope)
    kind: int,
    scope: str = "",
    channel: str = "",
    client: str = "",
    group: str = "",
    exclude: tuple[NodeId, str] | None = None,
    max_age_ms: int = 0,
    key: bytes | None = None,
) -> Envelope:
    excluded = None if exclude is None else (bytes.fromhex(exclude[0]), exclude[1])
    items = kind, scope, channel, client, group, excluded, max_age_ms, key
    packed = msgpack.packb(items, buf_size=ENVELOPE_BYTES_MAX)
    return Envelope(packed, kind, scope, channel, client, group, exclude, max_age_ms, key)


REPLY_ENVELOPE, DISCARD_ENVELOPE, ANSWER_ENVELOPE = map(envelope_of, (REPLY, DISCARD, ANSWER))
