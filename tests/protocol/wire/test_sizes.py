"""Measuring rejects only what could not be sent, and names the reason."""

import json
from collections import OrderedDict
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import Codec, PayloadError, PayloadTooLargeError
from crdtpubsub._protocol.wire.payload import pack, unpack
from crdtpubsub._protocol.wire.sizes import check_size
from tests.support.strategies import plain_data

json_data = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
)


@given(plain_data, st.integers(1, 20))
def test_data_of_exactly_the_limit_is_packed(item: object, repeats: int) -> None:
    for data in (item, [item] * repeats, {"a": (item, item)}):
        packed = msgpack.packb(data)
        assert pack(data, len(packed)) == packed
        with pytest.raises(PayloadTooLargeError):
            pack(data, len(packed) - 1)


@given(json_data)
def test_bound_holds_for_json(data: object) -> None:
    text = json.dumps([data, data], separators=(",", ":"), ensure_ascii=False)
    assert check_size([data, data], len(text), "data") <= len(text)


@pytest.mark.parametrize("beside", [0, bytes(2**20)], ids=["number", "buffer"])
@pytest.mark.parametrize("links", [1, 2])
@pytest.mark.parametrize("cls", [dict, OrderedDict])
def test_cycle_is_named(cls: Any, links: int, beside: object) -> None:
    data = cls(beside=beside)
    data["self"] = [data] * links
    with pytest.raises(PayloadError, match="contains itself"):
        pack(data)
    assert pack([1]) == b"\x91\x01"


@pytest.mark.parametrize("odd", [msgpack.ExtType(1, b""), msgpack.Timestamp(1)])
def test_small_dict_hides_no_extension_type(odd: object) -> None:
    for data in ({"a": odd}, {odd: 1}, {"a": 1, odd: 2}):
        with pytest.raises(PayloadError):
            pack(data)


def test_no_object_is_asked_to_pickle_itself() -> None:
    asked: list[object] = []

    class Thing:
        def __reduce_ex__(self, protocol: object) -> Any:
            asked.append(protocol)

    assert unpack(pack([Thing()], codec=Codec(lambda _: 1))) == [1]
    assert asked == []


def test_failing_subclass_is_a_payload_error() -> None:
    class Broken(list[int]):
        def __iter__(self) -> Iterator[int]:
            raise LookupError("gone")

    with pytest.raises(PayloadError, match="gone"):
        pack([Broken([1])])


def test_field_that_a_serializer_replaces_is_not_counted() -> None:
    pydantic = pytest.importorskip("pydantic")
    blob = bytes(2**20)
    model = pydantic.create_model(
        "Attachment",
        content=(bytes, ...),
        __validators__={
            "write": pydantic.field_serializer("content")(lambda _: "by reference"),
            "read": pydantic.field_validator("content", mode="before")(lambda _: blob),
        },
    )
    assert b"by reference" in pack(model(content=blob), 4096, codec=Codec.standard(model))
