"""Malformed batches are refused, and valid ones are decoded within bounds."""

import pytest

from crdtpubsub._protocol.wire import batch
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.encode import encode_record, frame
from crdtpubsub._protocol.wire.envelope import REPLY_ENVELOPE, envelope_of
from tests.protocol.wire.samples import (
    HEADER,
    INVITATION,
    PRICES,
    encode,
    outcome,
    raw,
    refused,
    tag,
)
from tests.support.frames import header_bytes

BAD_ENVELOPES = [
    envelope_of(msg.JOB + 1),
    envelope_of(msg.MESSAGE, "s"),
    envelope_of(msg.REPLY, "s"),
    envelope_of(msg.REQUEST, "s", "c"),
    envelope_of(msg.CONFIRMED, "s", "c", "ann", "workers"),
    INVITATION,
]


@pytest.mark.parametrize(
    ("column", "value"),
    [
        *[(1, [to.packed]) for to in BAD_ENVELOPES],
        (1, []),
        (1, [PRICES.packed] * 3),
        (2, []),
        (2, [b"", ""]),
        (3, [None]),
        (3, [{}]),
        (3, [{}, {"a": 1}]),
        (4, []),
        (4, [1, True]),
        (5, [0, -1]),
        (6, None),
    ],
)
def test_malformed_column_is_refused(column, value):
    record = [tag(batch.PackedBatch), [REPLY_ENVELOPE.packed], [b"", b""], [], [1, 2], [0, 0], []]
    assert not refused(raw(record))
    record[column] = value
    assert refused(raw(record))


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, {"": ""}])
@pytest.mark.parametrize("count", [1, 4096])
@pytest.mark.parametrize("to", [REPLY_ENVELOPE, envelope_of(msg.MESSAGE, "s", "c")])
def test_densest_batches_are_accepted(to, count, headers):
    numbers = [0] * count if to.kind else ()
    column = [headers] * count if headers else ()
    record = encode_record(msg.Batch([to], [b""] * count, column, numbers, numbers))
    records = [record] * min(300_000 // len(record), 65_536 // count)
    assert not refused(frame(header_bytes(HEADER), records))


def test_cache_of_envelopes_is_bounded(monkeypatch):
    def decoded(channel):
        record = msg.Batch((envelope_of(msg.MESSAGE, "s", channel),), (b"",))
        return outcome(encode(msg.Frame(HEADER, (record,)))).records[0].envelopes[0]

    monkeypatch.setattr(batch, "CACHE_BYTES_MAX", 40_000)
    first = decoded("first")
    assert decoded("first") is first
    assert [decoded(str(number)).channel for number in range(200)] == [*map(str, range(200))]
    assert decoded("first") is not first


@pytest.mark.parametrize("value", [0, 1, msg.REVOKE, msg.RENEW, msg.REVOKE_DEPARTED])
def test_only_a_revocation_may_lack_a_client(value):
    to = envelope_of(msg.INVITE, "s", "c")
    record = [tag(batch.PackedBatch), [to.packed], [b""], [], [1], [value], []]
    assert bool(refused(raw(record))) == (value not in (msg.REVOKE, msg.REVOKE_DEPARTED))
