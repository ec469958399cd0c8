"""`digest` and `delta_for`: the law, the sizes and the bytes. A golden file is never changed."""

import copy
import sys
import tracemalloc
from pathlib import Path
from random import Random
from struct import pack
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import ChannelMap, ConfigError, PayloadError, PayloadTooLargeError
from crdtpubsub._crdt import digest as digest_module
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import difference, from_seqs
from crdtpubsub._protocol.wire import stored
from crdtpubsub._protocol.wire.stored import decode_deltas, decode_digest, encode_deltas
from tests.fuzz.stored import every_damage, with_checksum

GOLDEN = Path(__file__).parent / "golden"
EMPTY = ChannelMap().to_bytes()


def state(owner, ranges, live, channels=1):
    """Return the bytes of an id that has seen `ranges`, and has a client for each seq in `live`."""
    entries = {}
    for seq in live:
        entries.setdefault(f"r{seq % channels}", {})[f"u{seq}"] = seq
    return encode_deltas([Delta(f"{owner:032x}", ranges, entries)])


def synchronise(a, b):
    """Bring `a` up to date, check that against a whole merge, and return the bytes exchanged."""
    expected = copy.copy(a)
    is_new = expected.merge(b)
    digest = a.digest()
    delta = b.delta_for(digest)
    assert a.merge(delta) == is_new
    assert a == expected
    return len(digest) + len(delta)


# Few seqs, around the borders of pages and far apart.
SEQS = [1, 2, 3, 254, 255, 256, 257, 511, 512, 513, 768, 5000, 2**40, 2**62]


@st.composite
def partial_maps(draw):
    """Draw a map that has any part of the adds and deletions of two ids."""
    rooms = ChannelMap()
    for owner in (1, 2):
        bounds = sorted(draw(st.sets(st.sampled_from(SEQS))))
        seen = tuple(bounds[: len(bounds) // 2 * 2])
        live = draw(st.sets(st.sampled_from(SEQS)))
        for seq in draw(st.permutations(sorted(live))):
            # Seqs share names, so a later add replaces an earlier one whose deletion is missing.
            entries = {"x": {f"u{SEQS.index(seq) % 9}": seq}}
            rooms.merge(encode_deltas([Delta(f"{owner:032x}", (seq, seq + 1), entries)]))
        if seen:
            held = [seq for delta in decode_deltas(rooms.to_bytes()) for seq in delta.seqs()]
            deleted = difference(seen, from_seqs(held) if draw(st.booleans()) else ())
            if deleted:
                rooms.merge(state(owner, deleted, ()))
    return rooms


@given(partial_maps(), partial_maps(), partial_maps(), st.sampled_from([1, 3, 320]))
def test_delta_for_equals_a_whole_merge(a, b, third, segment_live_max):
    with patch.object(digest_module, "SEGMENT_LIVE_MAX", segment_live_max):
        answer_to_another = b.delta_for(third.digest())
        synchronise(a, b)
        assert not a.merge(answer_to_another)
        synchronise(b, a)
        assert a == b
        assert a.digest() == b.digest()
        assert b.delta_for(a.digest()) == EMPTY


@pytest.mark.parametrize("loss", [0.001, 0.3])
def test_maps_with_several_segments_converge_after_lost_deltas(loss):
    rng = Random(1)
    maps = [ChannelMap() for _ in range(2)]
    for _ in range(2500):
        writer, reader = rng.sample(maps, 2)
        write = rng.choices([writer.add_client, writer.del_client], [3, 1])[0]
        delta = write(f"room-{rng.randrange(4)}", f"user-{rng.randrange(500)}")
        if rng.random() > loss:
            reader.merge(delta)
    a, b = maps
    assert a != b
    assert max(len(digest.ends) for digest in decode_digest(a.digest())) > 1
    synchronise(a, b)
    synchronise(b, a)
    assert a == b


def test_missing_add_is_answered_with_that_add_alone():
    b = ChannelMap.from_bytes(state(1, (1, 1000), range(1, 1000, 2)))
    a = copy.copy(b)
    added = state(1, (1000, 1001), [1000])
    b.merge(added)
    assert b.delta_for(a.digest()) == added
    assert b.delta_for(ChannelMap().digest()) == b.to_bytes()


# ---------------------------------------------------------------- sizes

LIVE_SEQS = {  # of an id with `clients` clients
    "random deletions": lambda clients: Random(1).sample(range(1, 2 * clients + 1), clients),
    "every other deleted": lambda clients: range(1, 2 * clients, 2),
    "oldest deleted": lambda clients: range(clients + 1, 2 * clients + 1),
    "long history": lambda clients: range(1, 1000 * clients, 1000),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "history",
    [
        pytest.param(name, marks=() if name == "random deletions" else pytest.mark.nightly)
        for name in LIVE_SEQS
    ],
)
def test_100_000_clients_of_20_ids_exchange_a_small_part_of_the_state(history):
    live = sorted(LIVE_SEQS[history](5000))
    b = ChannelMap()
    for owner in range(1, 21):
        # Each id has its own channels.
        entries = {f"r{owner}": {f"u{number}": seq for number, seq in enumerate(live)}}
        b.merge(encode_deltas([Delta(f"{owner:032x}", (1, max(live[-1], 10_000) + 1), entries)]))
    whole = b.to_bytes()
    a = ChannelMap.from_bytes(whole)
    digest = a.digest()
    assert b.delta_for(digest) == EMPTY
    assert len(digest) + len(EMPTY) < 0.01 * len(whole)

    for owner in range(1, 11):  # deletions cost most: an add needs no search
        b.del_client(f"r{owner}", f"u{owner * 450}")
    delta = b.delta_for(digest)
    assert len(digest) + len(delta) < 0.05 * len(whole)
    a.merge(delta)
    assert a.to_bytes() == b.to_bytes() != whole


# ---------------------------------------------------------------- the bytes


def golden_map():
    """Two segments of full pages, one of distant pages, a gap, and an id without clients."""
    rooms = ChannelMap.from_bytes((GOLDEN / "v1-state.bin").read_bytes())
    rooms.merge(state(1, (1, 600, 700, 2**40 + 1), [*range(1, 600), 9000, 2**40]))
    rooms.merge(state(2, (1, 5), ()))
    return rooms


def golden_digest():
    return (GOLDEN / "digest-v1.bin").read_bytes()


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_golden_digest_is_written_and_answered(kind):
    rooms = golden_map()
    assert rooms.digest() == golden_digest()
    assert rooms.delta_for(kind(golden_digest())) == EMPTY
    deleted = rooms.del_client("r0", "u300")
    assert rooms.delta_for(kind(golden_digest())) == deleted


def assert_rejected(digest, match):
    with pytest.raises(PayloadError, match=f"no valid digest.*({match})"):
        ChannelMap().delta_for(digest)


def test_every_flipped_bit_and_every_truncation_is_rejected():
    for damaged, cause in every_damage(golden_digest()):
        assert_rejected(damaged, cause)


def test_error_names_a_later_version_and_other_kinds_of_bytes():
    assert_rejected(with_checksum(b"\x02" + golden_digest()[1:-4]), "format version 2")
    assert_rejected(b'{"type": "digest"}', "begins with b'{\"typ'")
    assert_rejected(EMPTY, "it is a delta or state")
    with pytest.raises(PayloadError, match="it is a digest"):
        ChannelMap().merge(golden_digest())


@pytest.mark.parametrize("digest", ["text", None, 5, [b""], ChannelMap()])
def test_digest_of_another_type_is_rejected(digest):
    with pytest.raises(ConfigError, match="digest must be"):
        ChannelMap().delta_for(digest)


def section(owner=2, ranges=(1, 3), ends=(1, 2), sums=(7, 7)):
    header = owner.to_bytes(16) + pack(">III", 8 * len(ranges), 8 * len(ends), 8 * len(sums))
    return header + b"".join(number.to_bytes(8) for number in (*ranges, *ends, *sums))


INVALID_SECTIONS = [
    ("incomplete", section()[:20]),
    ("longer than the data", section()[:-1]),
    ("longer than the data", section()[:16] + b"\xff" * 12),
    ("not unique", section(owner=1)),
    ("node id", section(owner=0)),
    ("no ranges", section(ranges=())),
    ("malformed ranges", section(ranges=(3, 1))),
    ("do not match", section(sums=(7,))),
    ("not sorted", section(ends=(2, 1))),
    ("is empty", section(ends=(1, 1))),
    ("is empty", section(ends=(0, 1))),
    ("u64", section()[:16] + pack(">IIIQQ", 16, 1, 1, 1, 3) + b"ab"),
]


@pytest.mark.parametrize(("cause", "invalid"), INVALID_SECTIONS, ids=range(len(INVALID_SECTIONS)))
def test_invalid_section_is_rejected(cause, invalid):
    assert_rejected(with_checksum(b"\x01CDIG" + section(owner=1) + invalid), cause)


def test_digest_has_the_size_limit_of_a_state(monkeypatch):
    monkeypatch.setattr(stored, "STORED_BYTES_MAX", len(golden_digest()) - 1)
    with pytest.raises(PayloadTooLargeError):
        ChannelMap().delta_for(golden_digest())


WIDE = 2**48  # seqs between two clients
HOSTILE_SECTIONS = {
    "one huge segment": lambda _: section(1, (1, 2**62 + 1), [2**64 - 1], [7]),
    "wide segments": lambda n: section(
        1, (1, 2**62), range(WIDE // 256, (n + 1) * WIDE // 256, WIDE // 256), [7] * n
    ),
    "wide ranges": lambda n: section(1, range(1, n * WIDE, WIDE // 2), [2**54], [7]),
    "unknown ids": lambda n: b"".join(map(section, range(2, n))),
}


def cost_of_answer(kind, size):
    """Return the lines run and the peak memory, if both the map and the digest have this size."""
    rooms = ChannelMap.from_bytes(state(1, (1, 2**62), range(1, size * WIDE, WIDE)))
    digest = with_checksum(b"\x01CDIG" + HOSTILE_SECTIONS[kind](size))
    lines = 0

    def count_line(*_):
        nonlocal lines
        lines += 1
        return count_line

    previous_trace = sys.gettrace()
    tracemalloc.start()
    sys.settrace(count_line)
    try:
        answer = rooms.delta_for(digest)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        sys.settrace(previous_trace)
        tracemalloc.stop()
    assert not rooms.merge(answer)
    return lines, peak_bytes


@pytest.mark.parametrize("kind", HOSTILE_SECTIONS)
def test_forged_digest_costs_in_proportion_to_itself_and_the_map(kind):
    size = 500
    lines, peak_bytes = cost_of_answer(kind, size)
    assert lines < 400 * size
    assert peak_bytes < 2000 * size
