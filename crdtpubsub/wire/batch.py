"""The BATCH record, which carries every kind of message: its envelopes and its columns.

Reading validates every column, but leaves the payloads packed. Envelopes are cached by their bytes,
so the names in a known envelope are not parsed again.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub.wire import fields
from crdtpubsub.wire.envelope import ENVELOPE_BYTES_MAX, NO_HEADERS
from crdtpubsub.wire.errors import bad, refuse
from crdtpubsub.wire.limits import KEY_BYTES_MAX, META_BYTES_MAX, U32_MAX
from crdtpubsub.wire.messages import (
    ANSWER,
    INVITE,
    MESSAGE,
    REPLY,
    REQUEST,
    REVOKE,
    Batch,
    Columns,
    Envelope,
    Kind,
)

CACHE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The memory for decoded envelopes: about 30,000 with names of the usual length."""


def _has_right_names(kind: int, scope: str, channel: str, client: str, group: str) -> bool:
    if kind >= REPLY:
        return not (scope or channel or client or group)
    if kind == REQUEST:
        return bool(scope and client) and not group
    if group:
        return bool(scope and channel and client)
    if kind == INVITE:
        return bool(scope and channel)
    return bool(scope and (channel or client))


def _read_envelope(packed: object) -> Envelope:
    if type(packed) is not bytes or len(packed) > ENVELOPE_BYTES_MAX:
        bad("envelope", packed)
    items = msgpack.unpackb(packed, use_list=False, max_array_len=8, max_map_len=0, max_ext_len=0)
    if type(items) is not tuple or len(items) != 8:
        bad("envelope", packed)
    kind = fields.number("kind of message", items[0], ANSWER)
    scope, channel, client, group = ["" if x == "" else fields.name("name", x) for x in items[1:5]]
    exclude = None if items[5] is None else fields.read_exclude(items[5])
    max_age_ms, key = fields.number("age limit", items[6], U32_MAX), items[7]
    if key is not None and (type(key) is not bytes or len(key) > KEY_BYTES_MAX):
        bad("key", key)
    if not _has_right_names(kind, scope, channel, client, group):
        refuse(f"an envelope of kind {kind} has the wrong names")
    return Envelope(packed, kind, scope, channel, client, group, exclude, max_age_ms, key)


class _Envelopes(dict[bytes, Envelope]):
    """Decoded envelopes by their bytes. A cached envelope is validated by a single lookup."""

    size_bytes = 0

    def __missing__(self, packed: bytes) -> Envelope:
        envelope = _read_envelope(packed)
        self.size_bytes += 400 + 4 * len(packed)  # an estimate of the entry's memory
        if self.size_bytes > CACHE_BYTES_MAX:
            self.clear()
            self.size_bytes = 0
        self[packed] = envelope
        return envelope


_envelope: Final = _Envelopes().__getitem__
_STR, _MAP = {str}, {dict, type(None)}


def read_batch(record: tuple[Any, ...]) -> Batch:
    columns, after = read_columns(record), record[-1]
    if after != ():
        after = (*map(fields.read_delta, fields.unchunked(after)),)
    return Batch(*columns, after)


def read_columns(record: tuple[Any, ...]) -> Columns:
    _, packed, payloads, headers, numbers, values, _ = record
    if (
        not type(packed)
        is type(payloads)
        is type(headers)
        is type(numbers)
        is type(values)
        is tuple
    ):
        refuse("the columns of a batch must be arrays")
    count = len(payloads)
    if not count or len(packed) not in (1, count):
        refuse("a batch needs payloads, and one envelope for all or for each")
    for payload in payloads:  # for a few items, loops are quicker than sets of types
        if type(payload) is not bytes:
            bad("payload", payload)
    if headers:
        headers = _read_headers(headers, count)
    if numbers or values:
        if not count == len(numbers) == len(values):
            refuse("a batch needs a number and a value for each message, or for none")
        for number in numbers + values:
            if type(number) is not int or number < 0:
                bad("number", number)
    envelopes = (*map(_envelope, packed),)
    for envelope in envelopes:
        if envelope.kind == MESSAGE:
            continue
        if not numbers:
            refuse(f"a message of kind {envelope.kind} needs a number")
        if envelope.kind == INVITE and (count > 1 or len(payloads[0]) > META_BYTES_MAX):
            refuse(f"an invitation travels alone, with up to {META_BYTES_MAX} bytes of metadata")
        if envelope.kind == INVITE and not envelope.client and values[0] != REVOKE:
            refuse("an invitation needs a client")
    return envelopes, payloads, headers, numbers, values


def _read_headers(column: tuple[Any, ...], count: int) -> tuple[dict[str, str], ...]:
    """Validate the types. The unpacker limits the sizes of maps and strings."""
    if len(column) != count or not {*map(type, column)} <= _MAP:
        refuse("a batch needs headers for each message, or for none")
    if None in column:
        column = tuple([headers or NO_HEADERS for headers in column])
    if not {*map(type, chain(*column, *map(dict.values, column)))} <= _STR:
        refuse("headers must be strings")
    return column


def write_batch(batch: Batch) -> list[object]:
    return [
        _BATCH,
        [envelope.packed for envelope in batch.envelopes],
        batch.payloads,
        batch.headers and [headers or None for headers in batch.headers],
        batch.numbers,
        batch.values,
        batch.after and fields.chunked([*map(fields.write_delta, batch.after)]),
    ]


_BATCH: Final = int(Kind.BATCH)
BATCH_PREFIX: Final = bytes((0x97, _BATCH))
"""The first bytes of every encoded batch."""
