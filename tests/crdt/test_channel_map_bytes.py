"""The stored format. Users keep such bytes, so a golden file is never changed or removed."""

from pathlib import Path
from struct import pack

import pytest

from crdtpubsub import ChannelMap, PayloadError, PayloadTooLargeError
from crdtpubsub._protocol.wire import stored
from tests.fuzz.stored import every_damage, with_checksum

GOLDEN = Path(__file__).parent / "golden"


def golden(name):
    return (GOLDEN / f"v1-{name}.bin").read_bytes()


def history():
    a, b = ChannelMap(), ChannelMap()
    a._id, b._id = "a" * 32, "b" * 32
    files = {"empty": a.to_bytes()}
    files["add_channel"] = a.add_channel("lobby")
    a.add_client("old", "ann")
    files["add_client"] = a.add_client("café", "zoë")
    for client in ("ann", "bob", "cat"):
        a.add_client("café", client)
    b.merge(a)
    files["repeated_add"] = b.add_client("café", "ann")
    files["del_client"] = b.del_client("café", "bob")
    files["del_channel"] = b.del_channel("old")
    files["state"] = b.to_bytes()
    files["gaps"] = b.del_channel("café")
    return files


def test_writes_produce_the_golden_files():
    for name, data in history().items():
        assert data == golden(name) == ChannelMap.from_bytes(data).to_bytes(), name


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_golden_state_loads(kind):
    rooms = ChannelMap.from_bytes(kind(golden("state")))
    assert repr(rooms) == "<ChannelMap {'café': {'ann', 'cat', 'zoë'}, 'lobby': {}}>"
    rooms.merge(golden("gaps"))
    assert rooms.channels() == ("lobby",)


@pytest.mark.parametrize("method", ["merge", "from_bytes", "delta_for"])
def test_released_memoryview_is_a_payload_error(method):
    view = memoryview(golden("state"))
    view.release()
    with pytest.raises(PayloadError, match="memoryview that was released"):
        getattr(ChannelMap(), method)(view)


def assert_rejected(data, match):
    rooms = ChannelMap()
    with pytest.raises(PayloadError, match=match):
        rooms.merge(data)
    assert rooms == ChannelMap()


def test_every_flipped_bit_and_every_truncation_is_rejected():
    for damaged, cause in every_damage(golden("state")):
        assert_rejected(damaged, cause)


def test_error_names_an_unknown_version():
    assert_rejected(b"\x02" + golden("state")[1:], "format version 2")


def section(owner=b"b", ranges=(1, 3), seqs=(1, 2), names=b"x\tu\tv"):
    header = owner * 16 + pack(">III", 8 * len(ranges), 8 * len(seqs), len(names))
    return header + b"".join(number.to_bytes(8) for number in (*ranges, *seqs)) + names


INVALID_SECTIONS = {
    "incomplete": section()[:20],
    "longer than the data": section()[:-1],
    "not unique": section(owner=b"a"),
    "node id": section(owner=b"\0"),
    "no ranges": section(ranges=()),
    "malformed ranges": section(ranges=(1, 2**63)),
    "number is listed twice": section(seqs=(1, 1)),
    "outside of the ranges": section(seqs=(1, 3)),
    "do not match": section(seqs=(1,)),
    "not UTF-8": section(names=b"x\tu\t\xff"),
    "valid channel": section(names=b"\tu\tv"),
    "valid client id": section(names=b"x\tu\t\x1b"),
    "channel is listed twice": section(names=b"x\tu\nx\tv"),
    "without entries": section(names=b"x\tu\tv\ny"),
    "client is listed twice": section(names=b"x\tu\tu"),
}


@pytest.mark.parametrize("cause", INVALID_SECTIONS)
def test_invalid_section_behind_a_valid_one_changes_nothing(cause):
    body = b"\x01CMAP" + section(owner=b"a") + INVALID_SECTIONS[cause]
    assert_rejected(with_checksum(body), cause)


def test_saving_and_loading_have_the_same_size_limit(monkeypatch):
    data = golden("state")
    monkeypatch.setattr(stored, "STORED_BYTES_MAX", len(data))
    rooms = ChannelMap.from_bytes(data)
    assert rooms.to_bytes() == data
    monkeypatch.setattr(stored, "STORED_BYTES_MAX", len(data) - 1)
    with pytest.raises(PayloadTooLargeError):
        rooms.to_bytes()
    with pytest.raises(PayloadTooLargeError):
        rooms.merge(data)
