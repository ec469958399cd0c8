"""The entries of a pipe decode to what was encoded, or raise `WireError`."""

from contextlib import suppress

import pytest

from crdtpubsub._crdt.delta import Delta, Extra
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.messages import Deltas, Goodbye, PipedPush, PipeProbe
from crdtpubsub._protocol.wire.pipe_entries import decode_entries, encode_entry
from crdtpubsub.errors import WireError

PUSH = Deltas("s", (Delta("0a" * 16, (3, 5), {"room": {"ann": 4}}, {4: Extra(0, "g", b"\x01")}),))
ENTRY = encode_entry(encode_record(PUSH), False, True, 4, (2, 7))


def test_format():
    assert ENTRY[:29].hex() == f"02{len(ENTRY) - 29:04x}0001{4:016x}{2:016x}{7:016x}"
    probe = PipeProbe("s", 9, 1)
    entries = decode_entries(ENTRY + encode_entry(encode_record(probe)))
    assert entries == [PipedPush(PUSH, False, True, 4, 2, 7), probe]


def test_cut_entries_and_other_records_are_rejected():
    others = [encode_entry(encode_record(x)) for x in (Goodbye(), Deltas("s", ()))]
    for data in [*others, b"\x01" + ENTRY[1:], *[ENTRY[:end] for end in range(1, len(ENTRY))]]:
        with pytest.raises(WireError):
            decode_entries(data)


def test_any_changed_byte_is_rejected_or_leaves_one_entry():
    for at in range(len(ENTRY)):
        for byte in range(256):
            with suppress(WireError):
                assert len(decode_entries(ENTRY[:at] + bytes([byte]) + ENTRY[at + 1 :])) == 1
