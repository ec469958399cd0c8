"""`ChannelMap`: its operations, ids, threads, forks and interrupts."""

import asyncio
import copy
import enum
import pickle
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, permutations
from random import Random

import pytest

from crdtpubsub import ChannelMap, ConfigError, InvalidNameError, WouldBlockError
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.wire.stored import decode_deltas, encode_deltas
from tests.support.interrupts import everywhere, interrupted
from tests.support.systems import needs_unix


def merged(*parts):
    result = ChannelMap()
    for part in parts:
        result.merge(part)
    return result


def test_only_add_channel_keeps_an_empty_channel():
    rooms = ChannelMap()
    rooms.add_channel("kept")
    for channel in ("kept", "other"):
        rooms.add_client(channel, "ann")
        rooms.del_client(channel, "ann")
    assert rooms.channels() == ("kept",)
    assert rooms.clients("kept") == rooms.clients("other") == ()


def test_client_of_several_ids_counts_once_and_a_kept_channel_adds_none():
    rooms = merged(*[ChannelMap().add_client("x", name) for name in ("ann", "ann", "bob")])
    rooms.add_channel("x")
    rooms.add_channel("kept")
    assert [rooms.count(channel) for channel in ("x", "kept", "unknown")] == [2, 0, 0]
    assert rooms.has_client("x", "ann") is True
    assert rooms.has_client("x", "cat") is rooms.has_client("unknown", "ann") is False


def test_empty_map_is_true():
    assert ChannelMap()


def changes(rooms, data):
    changed = []
    rooms.merge(data, on_change=changed.append)
    return changed


def test_on_change_reports_only_another_listing_or_other_clients():
    writer, rooms = ChannelMap(), ChannelMap()
    assert changes(rooms, writer.add_client("x", "ann")) == ["x"]
    assert changes(rooms, writer) == []
    assert changes(rooms, writer.add_client("x", "ann")) == []
    assert changes(rooms, writer.add_channel("x")) == []
    assert changes(rooms, writer.del_client("x", "ann")) == ["x"]
    assert changes(rooms, writer.del_channel("x")) == ["x"]
    assert changes(rooms, writer.add_channel("x")) == ["x"]
    writer.add_client("brief", "ann")
    writer.del_channel("brief")
    assert changes(rooms, writer) == []
    rooms.add_client("x", "ann")
    assert changes(rooms, writer.add_client("x", "ann")) == []
    assert changes(rooms, writer.del_channel("x")) == []  # the add of `rooms` stays


def test_on_change_runs_once_for_a_channel_after_the_whole_merge_and_may_write():
    writers = [ChannelMap() for _ in range(2)]
    for number in range(40):  # enough for a bulk merge
        writers[number // 20].add_client("zyx"[number % 3], str(number))
    rooms = ChannelMap()
    counts = []

    def on_change(channel):
        counts.append((channel, rooms.count(channel)))
        rooms.del_channel(channel)

    assert rooms.merge(merged(*writers), on_change=on_change) is True
    assert counts == [("x", 13), ("y", 13), ("z", 14)]
    assert rooms.channels() == ()


def test_exception_of_on_change_propagates_after_the_merge():
    other = merged(ChannelMap().add_channel("x"), ChannelMap().add_channel("y"))
    rooms = ChannelMap()
    with pytest.raises(KeyError, match="x"):
        rooms.merge(other, on_change={}.pop)
    assert rooms == other


@pytest.mark.parametrize("on_change", [5, "f", False, asyncio.sleep])
def test_on_change_that_is_no_plain_function_is_rejected_before_the_merge(on_change):
    rooms = ChannelMap()
    with pytest.raises(ConfigError, match="on_change must be a function"):
        rooms.merge(ChannelMap().add_channel("x"), on_change=on_change)
    assert rooms == ChannelMap()


def test_small_calls_do_not_copy_a_large_channel():
    clients = {str(seq): seq for seq in range(1, 10_001)}
    rooms = merged(encode_deltas([Delta("a" * 32, (1, 10_001), {"x": clients})]))
    delta = ChannelMap().add_client("x", "ann")
    tracemalloc.start()
    try:
        assert rooms.count("x") == 10_000
        assert changes(rooms, delta) == ["x"]
        assert rooms.has_client("x", "ann")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20_000  # a list of the clients would take 80,000


def test_repeated_add_wins_over_a_concurrent_deletion_in_every_order():
    a = ChannelMap()
    deltas = [a.add_client("x", "ann"), a.add_client("x", "bob")]
    deltas += [merged(a).del_channel("x"), a.add_client("x", "ann")]
    for order in permutations(deltas):
        assert merged(*order).clients("x") == ("ann",)


def test_repeated_add_replaces_the_dots_of_all_ids():
    rooms = merged(*[ChannelMap().add_client("x", "ann") for _ in range(3)])
    for _ in range(3):
        rooms.add_client("x", "ann")
    assert rooms.to_bytes().count(b"ann") == 1


def test_ten_thousand_shuffled_deltas_converge():
    rng = Random(1)
    writers = [ChannelMap() for _ in range(3)]
    deltas = []
    for _ in range(10_000):
        writer = rng.choice(writers)
        client = f"user-{rng.randrange(30)}"
        writes = [partial(write, client=client) for write in (writer.add_client, writer.del_client)]
        (write,) = rng.choices([*writes, writer.add_channel, writer.del_channel], [60, 30, 9, 1])
        deltas.append(write(f"room-{rng.randrange(30)}"))
        rng.choice(writers).merge(rng.choice(deltas))
    expected = merged(*writers)
    assert len(expected.channels()) > 20
    rng.shuffle(deltas)
    assert merged(*deltas) == expected
    halves = [merged(*half).to_bytes() for half in (deltas[:6000], deltas[4000:])]
    assert merged(*halves) == expected  # each has far more gaps than a node accepts


@pytest.mark.parametrize(
    "duplicate",
    [
        copy.copy,
        copy.deepcopy,
        lambda rooms: pickle.loads(pickle.dumps(rooms)),
        lambda rooms: ChannelMap.from_bytes(rooms.to_bytes()),
    ],
)
def test_copy_is_independent_and_writes_under_a_new_id(duplicate):
    a = ChannelMap()
    a.add_client("x", "ann")
    b = duplicate(a)
    assert a == b
    a.add_client("x", "bob")
    b.add_client("x", "cat")
    assert a.clients("x") == ("ann", "bob")
    assert merged(a, b).clients("x") == ("ann", "bob", "cat")


FORK_DURING_A_WRITE = """
import os, sys, threading
from crdtpubsub import ChannelMap

rooms = ChannelMap()
paused, resume = threading.Event(), threading.Event()

def pause(frame, event, _):
    if event == "call" and frame.f_code.co_qualname == "SeqIndex.put":
        paused.set()
        resume.wait()

def write():
    sys.setprofile(pause)
    rooms.add_client("x", "thread")

threading.Thread(target=write).start()
paused.wait()
if is_parent := os.fork():
    os.wait()
    resume.set()
rooms.add_client("x", "parent" if is_parent else "child")
print(rooms.to_bytes().hex(), flush=True)
os._exit(0)
"""


@needs_unix("fork")
def test_child_forked_during_a_write_has_that_write_and_a_new_id():
    command = [sys.executable, "-c", FORK_DURING_A_WRITE]
    child, parent = subprocess.check_output(command, text=True, timeout=60).split()
    rooms = merged(bytes.fromhex(child), bytes.fromhex(parent))
    assert rooms.clients("x") == ("child", "parent", "thread")


def test_id_takes_44_bytes_from_its_first_add():
    rooms = ChannelMap()
    empty = rooms.to_bytes()
    assert rooms.del_channel("x") == rooms.del_client("x", "ann") == empty
    for number in range(100):
        rooms.add_client("x", str(number))
    reader = merged(rooms)
    reader.del_channel("x")
    assert len(reader.to_bytes()) == len(empty) + 44


def test_add_survives_data_that_claims_all_seqs_of_this_map():
    rooms = ChannelMap()
    (delta,) = decode_deltas(rooms.add_client("x", "ann"))
    claim = encode_deltas([Delta(delta.owner, (1, 2**62 + 1), {})])
    rooms.merge(claim)
    assert rooms.to_bytes() == claim
    assert merged(claim, rooms.add_client("x", "bob")).clients("x") == ("bob",)


def test_equality_compares_adds_and_not_only_names():
    a, b = ChannelMap(), ChannelMap()
    assert a == b != {}
    a.add_channel("x")
    b.add_channel("x")
    assert a != b
    assert merged(a, b) == merged(b, a)
    with pytest.raises(TypeError, match="unhashable"):
        hash(a)


def test_repr_is_sorted_and_abbreviated():
    rooms = ChannelMap()
    rooms.add_client("y", enum.StrEnum("User", ["ann"]).ann)
    rooms.add_channel("x")
    assert repr(rooms) == "<ChannelMap {'x': {}, 'y': {'ann'}}>"
    for number in range(10, 30):
        rooms.add_client("y", str(number))
    assert repr(rooms).endswith("'18', '19', ... 11 more}}>")


@pytest.mark.parametrize("name", ["", "a\tb", "a\nb", "é" * 128, "\ud800", b"x", None, []])
def test_invalid_name_is_rejected(name):
    rooms = ChannelMap()
    calls = [rooms.add_channel, rooms.del_channel, rooms.clients, rooms.count]
    for write in (rooms.add_client, rooms.del_client, rooms.has_client):
        calls += [partial(write, "x"), partial(write, client="ann")]
    for call in calls:
        with pytest.raises(InvalidNameError):
            call(name)
    assert rooms == ChannelMap()


@pytest.mark.parametrize("data", ["text", None, 5, [b""], {}])
def test_data_of_another_type_is_rejected(data):
    for call in (ChannelMap().merge, ChannelMap.from_bytes):
        with pytest.raises(ConfigError, match="data must be bytes"):
            call(data)


def test_threads_write_to_two_maps_and_merge_them_both_ways():
    maps = [ChannelMap(), ChannelMap()]

    def write(number):
        rooms = maps[number % 2]
        rooms.merge(maps[1 - number % 2])
        return rooms.add_client("x", str(number))

    with ThreadPoolExecutor(4) as pool:
        deltas = list(pool.map(write, range(600)))
    assert merged(*maps) == merged(*deltas)
    assert len(merged(*maps).clients("x")) == 600


def test_interrupted_add_is_applied_entirely_or_not_at_all():
    earlier = ChannelMap().add_client("x", "ann")
    for at in count():
        rooms = merged(earlier)
        was_interrupted = interrupted(at, partial(rooms.add_client, "x", "ann"))
        assert rooms.to_bytes().count(b"ann") == 1
        rooms.add_client("x", "bob")
        rooms._members.check()
        assert rooms.clients("x") == ("ann", "bob")
        if not was_interrupted:
            break


def test_signal_handler_writes_or_is_refused():
    rooms = ChannelMap()
    deltas, refusals = [], []

    def handler():
        try:
            deltas.append(rooms.add_client("x", "ann"))
        except WouldBlockError as error:
            refusals.append(error)

    everywhere(lambda: deltas.append(rooms.add_client("x", "ann")), handler)
    assert refusals
    assert rooms == merged(*deltas)
