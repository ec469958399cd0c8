"""The payload of a failure is a bounded text."""

from crdtpubsub._protocol.wire.failure import pack_failure, read_failure


def test_failure_travels_as_utf_8() -> None:
    assert pack_failure("n\u00f6") == b"n\xc3\xb6"
    assert read_failure(b"n\xc3\xb6") == "n\u00f6"


def test_received_failure_is_bounded() -> None:
    assert read_failure(b"x" * 5000) == "x" * 997 + "..."


def test_invalid_bytes_of_a_failure_are_replaced() -> None:
    assert read_failure(b"no\xff") == "no\ufffd"
