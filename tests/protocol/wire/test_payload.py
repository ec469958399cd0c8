"""Payloads survive packing, and hostile payloads do no harm."""

import tracemalloc
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import Codec
from crdtpubsub._protocol.wire import payload as module
from crdtpubsub._protocol.wire.payload import PayloadPacker, pack, unpack, unpack_many
from crdtpubsub._protocol.wire.sizes import NESTED_MAX
from crdtpubsub.errors import PayloadError, PayloadTooLargeError
from tests.support.steps import steps
from tests.support.strategies import plain_data


@given(plain_data)
def test_payload_survives_packing_and_unpacking(data: object) -> None:
    assert unpack(pack(data)) == data


def _endless() -> list[object]:
    data: list[object] = []
    data.append(data)
    return data


@pytest.mark.parametrize(
    "data",
    [object(), {1, 2}, 2**64, -(2**63) - 1, "\ud800", [datetime.now(UTC)], 1j, _endless()],
    ids=lambda data: type(data).__name__,
)
def test_types_unknown_to_msgpack_are_refused(data: object) -> None:
    packer = PayloadPacker()
    with pytest.raises(PayloadError):
        packer.pack(["before", data])
    assert packer.pack(1) == b"\x01"


def _nested(levels: int, inside: object) -> object:
    for _ in range(levels):
        inside = [inside]
    return inside


class Pair(NamedTuple):
    first: object
    second: object


EXTENSIONS = (msgpack.Timestamp(1, 5), msgpack.ExtType(5, b"x"), msgpack.ExtType(5, b"x" * 300))
PLACES: dict[str, Callable[[object], object]] = {
    "alone": lambda it: it,
    "in a dict": lambda it: {"at": it},
    "in a list": lambda it: [1, it],
    "as a key": lambda it: {it: 1},
    "in a key": lambda it: {(1, it): 1},
    "in a row of many": lambda it: [*({"id": n} for n in range(500)), {"id": 500, "at": it}],
    "behind many numbers": lambda it: {"series": [*range(1000), it]},
    "in a dict subclass": lambda it: [*([] for _ in range(50)), OrderedDict(at=[it])],
    "in a frozendict": lambda it: frozendict(at=it),
    "in a frozendict among many": lambda it: [*range(500), frozendict(at=[it])],
    "in a named tuple": lambda it: [*([] for _ in range(50)), Pair(1, {"at": it})],
    "beside a named tuple": lambda it: [Pair(1, 2), {"at": [it]}],
    "as a key of many rows": lambda it: [{it: n} for n in range(50)],
    "beside long bytes": lambda it: {"image": b"x" * 5000, "more": ({"at": [it]},)},
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("extension", EXTENSIONS, ids=lambda it: type(it).__name__)
def test_unreadable_extensions_are_refused_by_name(place: str, extension: object) -> None:
    packer = PayloadPacker()
    with pytest.raises(PayloadError, match=f"msgpack.{type(extension).__name__}"):
        packer.pack(PLACES[place](extension))
    assert packer.pack(1) == b"\x01"


def test_cost_of_refusing_a_repeated_object_does_not_grow_with_its_depth() -> None:
    def cost(depth: int) -> int:
        chain = None
        for _ in range(depth):
            chain = Pair(chain, None)

        def refuse() -> None:
            with pytest.raises(PayloadTooLargeError):
                pack([chain] * 1000, 2**16)

        return steps(refuse)

    assert cost(250) < 3 * cost(50)


@pytest.mark.parametrize(
    "value", [{1}, frozenset(), UUID(int=1), Decimal(1), datetime(2026, 1, 2, tzinfo=UTC)], ids=repr
)
def test_types_that_only_msgspec_converts_are_refused(value: object) -> None:
    with pytest.raises(PayloadError, match="give the node a codec"):
        pack({"a": [value]})


def test_packing_does_not_compute_with_the_payload() -> None:
    added: list[object] = []

    class Number(int):
        def __radd__(self, other: object) -> int:
            added.append(other)
            return 0

    assert unpack(pack([1.5, *map(Number, range(2000))])) == [1.5, *range(2000)]
    assert added == []


@pytest.mark.parametrize("inside", [[], {}, 1, {"a": 1}], ids=repr)
@pytest.mark.parametrize("beside", [b"", b"\xdc" * 12_000], ids=["alone", "beside an image"])
def test_nested_data_is_packed_up_to_the_readable_depth(beside: bytes, inside: object) -> None:
    refused: dict[int, str] = {}
    for levels in (*range(250, 260), 500, *range(1018, 1030)):
        data = [beside, _nested(levels, inside)] if beside else _nested(levels, inside)
        try:
            packed = pack(data)
        except PayloadError as error:
            refused[levels] = str(error)
        else:
            assert pack(unpack(packed)) == packed
    assert min(refused) > (252 if beside else 1020)
    assert all("levels deep" in why for why in refused.values())


@given(
    st.recursive(
        plain_data | st.sampled_from(EXTENSIONS) | st.just(b"\xdc\xdd" * 600),
        lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    )
)
def test_every_packed_payload_can_be_unpacked(data: object) -> None:
    try:
        packed = pack(data)
    except PayloadError:
        assert any(type(it).__name__ in repr(data) for it in EXTENSIONS)
    else:
        assert unpack(packed) == data


@contextmanager
def _peak_below(limit_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < limit_bytes


@pytest.mark.parametrize(
    "kind",
    [
        bytes,
        bytearray,
        lambda size: "x" * size,
        lambda size: [0] * size,
        lambda size: memoryview(bytes(size)).cast("d"),
    ],
    ids=["bytes", "bytearray", "str", "list", "memoryview"],
)
def test_too_long_data_is_refused_before_packing(kind: Callable[[int], Any]) -> None:
    data = kind(2**22)
    with _peak_below(2**20), pytest.raises(PayloadTooLargeError) as refused:
        PayloadPacker().pack(data, 2**20)
    assert (refused.value.size_bytes, refused.value.limit_bytes) == (2**22, 2**20)


def test_too_long_field_is_refused_before_packing() -> None:
    @dataclass
    class Upload:
        content: bytes

    upload, codec = Upload(bytes(2**22)), Codec.standard(Upload)
    pack(Upload(b""), codec=codec)  # fills the pools
    with _peak_below(2**20), pytest.raises(PayloadTooLargeError):
        pack(upload, 2**20, codec=codec)


def test_released_memoryview_is_a_payload_error() -> None:
    with memoryview(b"data") as view:
        assert unpack(pack(view)) == b"data"
    with pytest.raises(PayloadError, match="released"):
        pack(view)


def test_packer_releases_the_memory_of_a_long_payload() -> None:
    packer = PayloadPacker()
    tracemalloc.start()
    try:
        packer.pack([b"x" * 2**23])
        with pytest.raises(PayloadTooLargeError, match="metadata is 8388613 bytes"):
            packer.pack([b"x" * (2**23 - 1)], 2**23, "metadata")
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 2**20


def test_no_memory_is_no_fault_of_the_payload() -> None:
    class Greedy(dict[str, int]):
        def items(self) -> Any:
            raise MemoryError

    packer = PayloadPacker()
    with pytest.raises(MemoryError):
        packer.pack([Greedy(a=1)])
    assert packer.pack(1) == b"\x01"


@given(st.binary(max_size=100))
def test_random_bytes(data: bytes) -> None:
    with suppress(PayloadError):
        repacked = pack(unpack(data))
        assert pack(unpack(repacked)) == repacked


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01\x02",
        b"\xc1",
        b"\xa2\xff\xfe",
        b"\x92\x01",
        b"\x81" + msgpack.packb({"$type": "UUID"}) + b"\x01",  # an unhashable key
        msgpack.packb(msgpack.Timestamp(1)),
        msgpack.packb([msgpack.ExtType(5, b"x")]),
        msgpack.packb(msgpack.ExtType(5, b"")),
        b"\x91" * 2**20,
        b"\xdd\xff\xff\xff\xff",
        b"\xdd\x01\x00\x00\x00" * 200,
        b"\x81" + b"\xdd\x01\x00\x00\x00" * 200,
        b"\xdd\x00\x01\x00\x00" * 50_000,
        b"\xdd\x00\x0f\xff\xff" * 200_000,
        b"\xdc\xff\xff" * 300_000,
        b"\x92" + msgpack.packb(bytes(100_000)) + b"\xdd\x00\x0f\xff\xff" * 200_000,
        b"\xdc\x20\x00" * 300_000,
        b"\x92\x81\x90\x01" + b"\xdf\x00\x01\x00\x00\x01" * 100_000,  # maps behind a tuple key
    ],
    ids=lambda data: repr(data[:12]),
)
def test_hostile_payloads(data: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(PayloadError):
            unpack(data)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 160 * 2**20


def _outcome(payload: bytes, object_hook: module.ObjectHook | None) -> str | None:
    try:
        return repr(unpack(payload, object_hook))
    except PayloadError:
        return None


@given(plain_data, st.integers(0), st.binary(max_size=3), st.integers(0, 3))
def test_both_unpackers_agree(data: object, place: int, noise: bytes, removed: int) -> None:
    """With a hook, msgpack unpacks."""
    packed = pack([data, {(1, (2,)): data}])
    at = place % len(packed)
    for payload in (packed, packed[:at] + noise + packed[at + removed :]):
        assert _outcome(payload, None) == _outcome(payload, lambda table: table)


@pytest.mark.parametrize("before", [0, 1, 63, 64, 65, 2000])
@pytest.mark.parametrize(
    ("header", "length"),
    [
        (b"\xd6", 4),
        (b"\xd7", 8),
        *[(b"\xc7" + n.to_bytes(1), n) for n in (4, 8, 12)],
        *[(b"\xc8" + n.to_bytes(2), n) for n in (4, 8, 12)],
        *[(b"\xc9" + n.to_bytes(4), n) for n in (4, 8, 12)],
    ],
    ids=repr,
)
def test_timestamp_is_refused_in_each_form(header: bytes, length: int, before: int) -> None:
    stamp = header + b"\xff" + bytes(length)
    for payload in (stamp, b"\x92" + pack([-1] * before) + stamp, b"\x81" + stamp + b"\x01"):
        with pytest.raises(PayloadError):
            unpack(payload)


@pytest.mark.parametrize("level", [b"\x91", b"\x81\x01"], ids=["list", "dict"])
def test_received_depth_is_limited(level: bytes) -> None:
    assert unpack(level * NESTED_MAX + b"\x01")
    with pytest.raises(PayloadError):
        unpack(level * (NESTED_MAX + 1) + b"\x01")


@pytest.mark.slow
@given(st.lists(plain_data, min_size=1, max_size=40))
def test_many_are_unpacked_as_each_is(data: list[object]) -> None:
    assert unpack_many([pack(each) for each in data]) == data


@pytest.mark.parametrize("bad", [b"", b"\xc1", b"\x01\x02", b"\x92\x01", b"\xc7\x00\x05"], ids=repr)
def test_batch_with_an_unreadable_payload_is_not_unpacked(bad: bytes) -> None:
    for payloads in ([bad, pack("good")], [pack("good"), bad]):
        assert unpack_many(payloads) is None


def test_many_small_claims_are_not_unpacked_together() -> None:
    claims = [b"\xdd\x00\x00\xff\xff" * 200] * 1000
    tracemalloc.start()
    try:
        assert unpack_many(claims) is None
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 16 * 2**20


@pytest.mark.parametrize("count", [8191, 8192, 8193])
def test_long_containers_with_tuple_keys(count: int) -> None:
    data = [{(n, 1): n for n in range(count)}, [*range(count)]]
    assert unpack(pack(data)) == data
