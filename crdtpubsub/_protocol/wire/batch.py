"""The BATCH record, which carries every kind of message: its envelopes and its columns.

    [BATCH, envelopes, payloads, headers, numbers, values, after]

A batch stores its messages by column:

    envelopes   the kind and the receivers: one for each message, or one for all. An envelope is
                packed separately, as [kind, scope, channel, client, group, exclude, max_age_ms,
                key], and travels as bytes. A ninth item, true, is `ignores_prefetch`
    payloads    the packed data of each message
    headers     the user's headers of each message; empty if no message has any
    numbers     the number that pairs each message with its response
    values      an argument whose meaning depends on the kind, such as the timeout of a request
    after       membership changes that the receiver must merge before it delivers the messages

The kinds of messages are:

    MESSAGE, CONFIRMED       to a channel or a client; the receiving node answers a CONFIRMED
    REQUEST, INVITE          ask a client to reply, or to join a channel
    REPLY, DISCARD, ANSWER   responses: a client's reply, "no reply will come", a node's outcome
    DEMAND, OFFER            jobs wait at the sender; a worker of the sender has free places

`numbers` and `values` may be empty if all messages are of the kind `MESSAGE`, which gets no
response. In this module, `items` is an array as msgpack has decoded it, before any validation.

Reading validates every column, but leaves the payloads packed. `bad` and `refuse` raise
`FrameError`. Envelopes are cached by their bytes, so the names in a known one are not parsed again.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import msgpack  # type: ignore[import-untyped,unused-ignore]

from crdtpubsub._protocol.wire import fields
from crdtpubsub._protocol.wire.envelope import ENVELOPE_BYTES_MAX, NO_HEADERS
from crdtpubsub._protocol.wire.errors import bad, refuse
from crdtpubsub._protocol.wire.limits import KEY_BYTES_MAX, META_BYTES_MAX, U32_MAX
from crdtpubsub._protocol.wire.messages import (
    ANSWER,
    DEMAND,
    DISCARD,
    INVITE,
    MESSAGE,
    OFFER,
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

_BATCH: Final = int(Kind.BATCH)
BATCH_PREFIX: Final = bytes((0x97, _BATCH))
"""The first bytes of every encoded batch: msgpack's header of an array of 7, and the kind."""

_ENVELOPE_ITEMS: Final = 8
_HEADERS_TYPES: Final = {dict, type(None)}
"""The types that the headers of one message may have on the wire. None means no headers."""
_HEADER_TEXT_TYPES: Final = {str}
"""The types that the name and the value of a header may have."""


def _has_right_names(kind: int, scope: str, channel: str, client: str, group: str) -> bool:
    """Return whether an envelope has the names that its kind needs. '' is an absent name."""
    if kind in (REPLY, DISCARD, ANSWER):  # a response needs no names: its number finds the caller
        return not (scope or channel or client or group)
    if kind == REQUEST:
        return bool(scope and client) and not group
    if kind in (DEMAND, OFFER):
        return bool(scope and channel)
    if group:  # for a queue group, the sender has chosen a member
        return bool(scope and channel and client)
    if kind == INVITE:
        return bool(scope and channel)
    return bool(scope and (channel or client))  # MESSAGE or CONFIRMED


def _read_envelope(packed: object) -> Envelope:
    if type(packed) is not bytes or len(packed) > ENVELOPE_BYTES_MAX:
        bad("envelope", packed)
    items = msgpack.unpackb(
        packed, use_list=False, max_array_len=_ENVELOPE_ITEMS + 1, max_map_len=0, max_ext_len=0
    )
    if type(items) is not tuple or len(items) < _ENVELOPE_ITEMS:
        bad("envelope", packed)
    ignores_prefetch = len(items) > _ENVELOPE_ITEMS
    if ignores_prefetch and items[-1] is not True:
        bad("envelope", packed)
    kind, *names, exclude, max_age_ms, key = items[:_ENVELOPE_ITEMS]
    kind = fields.number("kind of message", kind, maximum=OFFER)  # OFFER is the highest kind
    scope, channel, client, group = ["" if x == "" else fields.name("name", x) for x in names]
    if exclude is not None:
        exclude = fields.read_exclude(exclude)
    max_age_ms = fields.number("age limit", max_age_ms, maximum=U32_MAX)
    if key is not None and (type(key) is not bytes or len(key) > KEY_BYTES_MAX):
        bad("key", key)
    if not _has_right_names(kind, scope, channel, client, group):
        refuse(f"an envelope of kind {kind} has the wrong names")
    return Envelope(
        packed, kind, scope, channel, client, group, exclude, max_age_ms, key, ignores_prefetch
    )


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


_cached_envelope: Final = _Envelopes().__getitem__
"""Return the envelope with these bytes. Only an unknown one is decoded."""


def read_batch(items: tuple[Any, ...]) -> Batch:
    envelopes, payloads, headers, numbers, values = read_columns(items)
    after = items[-1]
    if after != ():  # the deltas travel in chunks of a limited length, which `unchunked` joins
        after = (*map(fields.read_delta, fields.unchunked(after)),)
    return Batch(envelopes, payloads, headers, numbers, values, after)


def read_columns(items: tuple[Any, ...]) -> Columns:
    """Validate and return the messages of a batch, without its changes in `after`."""
    _kind, packed_envelopes, payloads, headers, numbers, values, _after = items
    if (
        type(packed_envelopes) is not tuple
        or type(payloads) is not tuple
        or type(headers) is not tuple
        or type(numbers) is not tuple
        or type(values) is not tuple
    ):
        refuse("the columns of a batch must be arrays")
    count = len(payloads)
    if not count or len(packed_envelopes) not in (1, count):
        refuse("a batch needs payloads, and one envelope for all or for each")
    for payload in payloads:  # for a few items, a loop is quicker than `{*map(type, ...)}`
        if type(payload) is not bytes:
            bad("payload", payload)
    if headers:
        headers = _read_headers(headers, count)
    if numbers or values:
        if len(numbers) != count or len(values) != count:
            refuse("a batch needs a number and a value for each message, or for none")
        for number in numbers + values:
            if type(number) is not int or number < 0:
                bad("number", number)
    envelopes = (*map(_cached_envelope, packed_envelopes),)
    for envelope in envelopes:
        if envelope.kind == MESSAGE:
            continue
        if not numbers:
            refuse(f"a message of kind {envelope.kind} needs a number")
        if envelope.kind != INVITE:
            continue
        # An invitation asks the receiver to let a client join a channel, with the payload as its
        # metadata. With the value `REVOKE`, it ends that membership instead.
        if count > 1 or len(payloads[0]) > META_BYTES_MAX:
            refuse(f"an invitation travels alone, with up to {META_BYTES_MAX} bytes of metadata")
        if not envelope.client and values[0] != REVOKE:  # only a REVOKE may cover a whole channel
            refuse("an invitation needs a client")
    return envelopes, payloads, headers, numbers, values


def _read_headers(column: tuple[Any, ...], count: int) -> tuple[dict[str, str], ...]:
    """Validate the types. The unpacker limits the sizes of maps and strings."""
    if len(column) != count or not {*map(type, column)} <= _HEADERS_TYPES:
        refuse("a batch needs headers for each message, or for none")
    if None in column:
        column = tuple([headers or NO_HEADERS for headers in column])
    names_and_values = chain(*column, *map(dict.values, column))
    if not {*map(type, names_and_values)} <= _HEADER_TEXT_TYPES:
        refuse("headers must be strings")
    return column


def write_batch(batch: Batch) -> list[object]:
    return [
        _BATCH,
        [envelope.packed for envelope in batch.envelopes],
        batch.payloads,
        [headers or None for headers in batch.headers] if batch.headers else (),
        batch.numbers,
        batch.values,
        fields.chunked([*map(fields.write_delta, batch.after)]) if batch.after else (),
    ]
