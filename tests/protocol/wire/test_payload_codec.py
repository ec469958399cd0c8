"""Packing and unpacking with a codec."""

import enum
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import Codec, ConfigError, Node, PayloadError
from crdtpubsub._protocol.wire.payload import pack, unpack
from tests.support.samples import AT, ID, ORDER, STANDARD, Color, Order
from tests.support.strategies import plain_data


class Size(enum.StrEnum):
    LARGE = "large"


def through(data: object, codec: Codec = STANDARD) -> Any:
    return unpack(pack(data, codec=codec), codec.object_hook)


@dataclass
class Settings:
    values: Any

    def __post_init__(self) -> None:
        self.values.get("log", []).append("created")


def test_codec_may_pack_with_another_codec() -> None:
    outer = Codec(lambda _: pack([ID, ID], codec=STANDARD))
    first, second = unpack(pack([object(), object()], codec=outer))
    assert unpack(first, STANDARD.object_hook) == unpack(second, STANDARD.object_hook) == [ID, ID]


def test_frozendict_is_converted_like_a_dict() -> None:
    codec = Codec.standard(Settings)
    tagged = frozendict({"$type": "Decimal", "value": "1"})
    assert through([tagged, Settings(tagged)], codec) == [tagged, Settings(tagged)]
    assert through(Settings(frozendict(size=(1, 2))), codec).values == {"size": (1, 2)}
    settings = Settings(frozendict(log=[]))
    with pytest.raises(PayloadError, match="would change its field"):
        pack(settings, codec=codec)
    assert settings.values["log"] == ["created"]


keys = st.recursive(
    st.integers(0, 9) | st.text("ab"),
    lambda inner: st.lists(inner).map(tuple) | st.dictionaries(inner, inner).map(frozendict),
    max_leaves=6,
)


@given(keys)
def test_key_of_tuples_and_frozendicts_arrives_unchanged(key: object) -> None:
    assert repr(unpack(pack({key: [{}]}))) == repr({key: [{}]})
    assert through({key: ID}) == {key: ID}


@pytest.mark.parametrize("key", [ID, (1, ID), frozendict(id=ID)], ids=repr)
def test_key_that_needs_the_codec_is_rejected(key: object) -> None:
    with pytest.raises(PayloadError, match="keys of a dict must be plain data"):
        pack({key: 1}, codec=STANDARD)


@given(plain_data)
def test_plain_data_are_packed_as_without_a_codec(data: object) -> None:
    assert pack(data, codec=STANDARD) == pack(data)
    assert through(data) == data


@pytest.mark.parametrize(
    "beside", [{(1, 2): 3}, b"\xdd" * 70_000], ids=["a tuple as key", "much to claim"]
)
def test_each_way_of_reading_knows_the_codec(beside: object) -> None:
    assert through([ORDER, beside]) == [ORDER, beside]


def test_format_of_typed_values_never_changes() -> None:
    """A reader without a codec, of any release and in any language, sees this."""
    values: dict[str, tuple[object, object]] = {
        "datetime": (AT, "2024-02-29T12:30:00.000005+05:30"),
        "date": (date(2024, 2, 29), "2024-02-29"),
        "time": (time(12, 30), "12:30:00"),
        "timedelta": (timedelta(days=-1, microseconds=5), [-1, 0, 5]),
        "Decimal": (Decimal("1.10"), "1.10"),
        "UUID": (ID, str(ID)),
        "Color": (Color.MIX, ["red", [1, 2]]),
    }
    for name, (value, plain) in values.items():
        assert unpack(pack(value, codec=STANDARD)) == {"$type": name, "value": plain}
    order = unpack(pack(ORDER, codec=STANDARD))
    assert (order["$type"], order["id"]["$type"], order["colors"][0]["value"]) == (
        "Order",
        "UUID",
        "red",
    )
    assert order["total"] == 0
    assert through(Size.LARGE) == "large"


def test_codec_without_types_returns_plain_tables() -> None:
    packed = pack([Color.RED, ORDER], codec=Codec.standard())
    color, order = unpack(packed, Codec.standard().object_hook)
    assert color == {"$type": "Color", "value": "red"}
    assert (order["$type"], order["id"], order["at"]) == ("Order", ID, AT)


def test_dataclass_fields_may_change_between_releases() -> None:
    packed = pack(ORDER, codec=STANDARD)

    @dataclass
    class Order_:
        id: UUID
        note: str = "new"

    Order_.__qualname__ = "Order"
    assert unpack(packed, Codec.standard(Order_).object_hook) == Order_(ID, "new")


def test_arrays() -> None:
    numpy = pytest.importorskip("numpy")
    arrays = [
        numpy.arange(6, dtype=">i2").reshape(2, 3).T,
        numpy.zeros((0, 3)),
        numpy.array(1.5),
        numpy.array(["a", "bcd"]),
        numpy.array(["2024-02-29"], "M8[ns]"),
        numpy.array([True, False]),
    ]
    for array in arrays:
        read = through({"at": array})["at"]
        assert (read.dtype, read.shape) == (array.dtype, array.shape)
        assert (read == array).all()
        assert not read.flags.writeable
    assert through([numpy.int64(5), numpy.float32(0.5), numpy.bool_(True)]) == [5, 0.5, True]
    assert through(numpy.int64(5)).__class__ is int
    for refused in (
        numpy.array([object()]),
        numpy.array([(1, 2)], "i4,i4"),
        numpy.datetime64(5, "s"),
    ):
        with pytest.raises(PayloadError, match="cannot pack"):
            through(refused)


def test_arguments() -> None:
    assert Codec.standard(Order) is Codec.standard(Order)  # as options of `Node.shared`
    for bad in (int, Order(ID, Decimal(1), AT), "Order", None):
        with pytest.raises(ConfigError, match="types must be dataclasses and enums"):
            Codec.standard(bad)  # type: ignore[arg-type]
    twin = enum.Enum("Order", "ONE")
    with pytest.raises(ConfigError, match="different names, got two 'Order'"):
        Codec.standard(Order, twin)
    taken = enum.Enum("datetime", "ONE")
    with pytest.raises(ConfigError, match="standard type, got 'datetime'"):
        Codec.standard(taken)
    with pytest.raises(PayloadError, match="standard type, got 'datetime'"):
        through(taken(1))
    with pytest.raises(ConfigError, match="default must be a function, got 5"):
        Codec(5)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="codec must be a Codec"):
        Node(codec=Codec.standard)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "table", [{"$type": "Color", "value": "blue"}, {"$type": "Order", "id": 1}]
)
def test_invalid_value_of_a_named_type_raises_payload_error(table: dict[str, object]) -> None:
    with pytest.raises(PayloadError) as raised:
        unpack(pack(table), STANDARD.object_hook)
    assert raised.value.__cause__ is not None


@pytest.mark.parametrize("beside", [0, 1000])
def test_extension_type_from_a_codec_is_refused(beside: int) -> None:
    codec = Codec(lambda _: [*range(beside), msgpack.Timestamp(1)])
    with pytest.raises(PayloadError, match=r"msgpack\.Timestamp"):
        pack(object(), codec=codec)
