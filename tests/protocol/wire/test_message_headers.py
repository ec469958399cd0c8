"""The limits of the user's headers and of a failure's text, as the receiver enforces them."""

import pytest

from crdtpubsub._protocol.wire.decode import ONE_RECORD, Decoder
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.failure import pack_failure, read_failure
from crdtpubsub._protocol.wire.limits import (
    BAGGAGE_BYTES_MAX,
    HEADER_TEXT_BYTES_MAX,
    HEADERS_MAX,
    PAYLOAD_BYTES_MAX,
    RECORD_BYTES_MAX,
)
from crdtpubsub._protocol.wire.messages import MESSAGE, Batch
from crdtpubsub._protocol.wire.payload import check_headers

CLUSTER = bytes(8)  # only the header of a frame names it


def encoded(headers, payload=b""):
    name = "n" * 255
    envelope = envelope_of(MESSAGE, name, name, name)
    return ONE_RECORD + encode_record(Batch((envelope,), (payload,), (headers,), (), ()))


def test_longest_headers_and_payload_fit_into_a_record():
    headers = dict.fromkeys(["baggage", "Baggage"], "b" * BAGGAGE_BYTES_MAX)
    for number in range(HEADERS_MAX - len(headers)):
        headers[str(number).ljust(HEADER_TEXT_BYTES_MAX)] = "v" * HEADER_TEXT_BYTES_MAX
    record = encoded(check_headers(headers), bytes(PAYLOAD_BYTES_MAX))
    assert len(record) <= RECORD_BYTES_MAX
    assert Decoder(CLUSTER).record(record).headers == (headers,)


@pytest.mark.parametrize(
    "headers",
    [
        {"baggage": "x" * (BAGGAGE_BYTES_MAX + 1)},
        {"other": "x" * (HEADER_TEXT_BYTES_MAX + 1)},
        {"other": "ö" * (HEADER_TEXT_BYTES_MAX // 2 + 1)},
        {"x" * (HEADER_TEXT_BYTES_MAX + 1): ""},
    ],
    ids=["baggage", "value", "value in UTF-8", "name"],
)
def test_overlong_header_is_rejected(headers):
    with pytest.raises(FrameError):
        Decoder(CLUSTER).record(encoded(headers))


def test_failure_travels_as_utf_8() -> None:
    assert pack_failure("n\u00f6") == b"n\xc3\xb6"
    assert read_failure(b"n\xc3\xb6") == "n\u00f6"


def test_received_failure_is_bounded() -> None:
    assert read_failure(b"x" * 5000) == "x" * 997 + "..."


def test_invalid_bytes_of_a_failure_are_replaced() -> None:
    assert read_failure(b"no\xff") == "no\ufffd"
