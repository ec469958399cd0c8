"""`Node(codec=...)`: custom types are sent as plain data, and restored where possible."""

from __future__ import annotations

import asyncio
import enum
import pickle
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub import Change, Codec, ConfigError, Node, PayloadError, SyncNode, Watch
from crdtpubsub.wire.payload import pack, unpack
from tests.api.helpers import WAIT_S, message
from tests.coroutines import async_test
from tests.internals import reader_of
from tests.strategies import plain_data


class Color(enum.Enum):
    RED = "red"
    MIX = ("red", (1, 2))


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Size(enum.StrEnum):
    LARGE = "large"


@dataclass(frozen=True)
class Order:
    id: UUID
    price: Decimal
    at: datetime
    colors: list[Color] = field(default_factory=list)
    parts: list[Order] = field(default_factory=list)
    total: int = field(default=0, init=False)


ID = UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8")
AT = datetime(2024, 2, 29, 12, 30, 0, 5, tzinfo=timezone(timedelta(hours=5, minutes=30)))
ORDER = Order(ID, Decimal("1.10"), AT, [Color.RED, Color.MIX], [Order(ID, Decimal("-0.1"), AT)])
STANDARD = Codec.standard(Order, Color, Right)


def through(data: object, codec: Codec = STANDARD) -> Any:
    return unpack(pack(data, default=codec.default), codec.object_hook)


@given(
    st.datetimes(timezones=st.none() | st.just(UTC))
    | st.dates()
    | st.times()
    | st.timedeltas()
    | st.decimals(allow_nan=False)
    | st.uuids()
    | st.sampled_from([*Color, *Right, Right.READ | Right.WRITE])
)
def test_standard_types_come_back(value: object) -> None:
    assert through(value) == value
    assert type(through(value)) is type(value)
    assert through({"at": [value, 1]}) == {"at": [value, 1]}


@given(plain_data)
def test_plain_data_are_packed_as_without_a_codec(data: object) -> None:
    assert pack(data, default=STANDARD.default) == pack(data)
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
        assert unpack(pack(value, default=STANDARD.default)) == {"$type": name, "value": plain}
    order = unpack(pack(ORDER, default=STANDARD.default))
    assert (order["$type"], order["id"]["$type"], order["colors"][0]["value"]) == (
        "Order",
        "UUID",
        "red",
    )
    assert "total" not in order
    assert through(Size.LARGE) == "large"


def test_codec_without_types_returns_plain_tables() -> None:
    packed = pack([Color.RED, ORDER], default=Codec.standard().default)
    color, order = unpack(packed, Codec.standard().object_hook)
    assert color == {"$type": "Color", "value": "red"}
    assert (order["$type"], order["id"], order["at"]) == ("Order", ID, AT)


def test_programs_of_two_releases_understand_each_other() -> None:
    packed = pack(ORDER, default=STANDARD.default)

    @dataclass
    class Order_:
        id: UUID
        note: str = "new"

    Order_.__qualname__ = "Order"
    assert unpack(packed, Codec.standard(Order_).object_hook) == Order_(ID, "new")


@async_test
async def test_nodes_with_and_without_a_codec_exchange_messages() -> None:
    async with (
        Node("tcp://127.0.0.1:*", codec=STANDARD) as here,
        Node(seeds=[here.endpoint], codec=STANDARD) as there,
        Node(seeds=[here.endpoint]) as plain,
    ):
        watch = there.watch("room")
        await anext(watch)
        clients = {node: node.client() for node in (here, there, plain)}
        for client in clients.values():
            await client.join("room")
        for node in clients:
            await node.wait_for("room", 3, timeout=WAIT_S)
        await clients[here].update("room", meta={"since": AT})
        await clients[here].update("room", meta={"color": Color.RED}, merge=True)
        meta = {"since": AT, "color": Color.RED}
        assert clients[here].meta("room") == meta
        await here.synced(timeout=WAIT_S)
        assert [m.meta for m in there.members("room") if m.meta] == [meta]
        assert [m.meta for m in there.members("room", include_down=True) if m.meta] == [meta]
        assert [m.meta["color"]["value"] for m in plain.members("room") if m.meta] == ["red"]
        assert set(there.members("room")) == set(plain.members("room"))
        updated = [item async for item in _changes(watch) if item.updated]
        assert updated[-1].updated[0].meta == meta

        # One at a time, many in a row, with headers, confirmed, and to one client.
        for n in range(300):
            here.publish_nowait("room", [n, ORDER])
        await here.publish("room", [300, ORDER], headers={"a": "b"})
        await here.publish("room", [301, ORDER], confirm=WAIT_S)
        for n in range(302):
            for node, client in clients.items():
                got = await message(client)
                assert got.data[0] == n
                order = got.data[1]
                assert order["$type"] == "Order" if node is plain else order == ORDER
        await here.send(clients[there].address, ORDER)
        got = await message(clients[there])
        assert got.data == pickle.loads(pickle.dumps(got)).data == ORDER
        assert repr(got).startswith("Message(Order(")

        await clients[there].join("desk", queue="workers")
        await here.wait_for("desk", timeout=WAIT_S)
        await here.publish("desk", ORDER)
        assert (await message(clients[there])).data == ORDER
        asking = asyncio.create_task(here.request("desk", Color.RED, timeout=WAIT_S))
        question = await message(clients[there])
        assert question.data is pickle.loads(pickle.dumps(question)).data is Color.RED
        question.reply({"sold": Decimal(2)})
        assert (await asking).data == {"sold": Decimal(2)}
        with pytest.raises(PayloadError, match="cannot pack Order"):
            await plain.publish("room", ORDER)


async def _changes(watch: Watch) -> AsyncIterator[Change]:
    """Yield the pending changes."""
    while reader_of(watch).ready:
        item = await anext(watch)
        assert isinstance(item, Change)
        yield item


def test_a_function_of_a_codec_may_publish() -> None:
    """A log handler may do so, and reusing the busy packer would mix the two messages."""

    def default(value: object) -> object:
        node.publish("log", ["packing", value if isinstance(value, str) else "?"])
        return sorted(value) if isinstance(value, set) else STANDARD.default(value)

    codec = Codec(default, lambda table: {**table, "seen": True})
    with SyncNode(codec=codec) as node, node.subscribe("room", "log") as messages:
        node.publish("room", {"ids": {2, 1}, "at": AT})
        assert [messages.get(timeout=WAIT_S).data for _ in range(3)] == [
            ["packing", "?"],
            ["packing", "?"],
            {"ids": [1, 2], "at": {**STANDARD.default(AT), "seen": True}, "seen": True},
        ]


def test_exception_in_a_codec_function_is_the_cause_of_the_error() -> None:
    def fail(_: object) -> object:
        raise LookupError("no such thing")

    with SyncNode(codec=Codec(fail, fail)) as node, node.subscribe("room") as messages:
        with pytest.raises(PayloadError, match="cannot pack set: no such thing") as raised:
            node.publish("room", {1})
        assert isinstance(raised.value.__cause__, LookupError)
        node.publish("room", {})
        got = messages.get(timeout=WAIT_S)
        with pytest.raises(PayloadError, match="LookupError: no such thing"):
            got.data  # noqa: B018
        assert got.payload == b"\x80"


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
    with pytest.raises(ConfigError, match="not taken, got 'datetime'"):
        Codec.standard(taken)
    with pytest.raises(PayloadError, match="not taken, got 'datetime'"):
        through(taken(1))
    with pytest.raises(ConfigError, match="default must be a function, got 5"):
        Codec(5)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="codec must be a Codec"):
        Node(codec=Codec.standard)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "bad", [{1, 2}, object(), {ID: 1}, 1j, {"x": {AT: 1}}], ids=lambda bad: type(bad).__name__
)
def test_codec_refuses_what_no_reader_could_unpack(bad: object) -> None:
    with pytest.raises(PayloadError, match="cannot pack"):
        through(bad)


@pytest.mark.parametrize(
    "table",
    [
        {"$type": "datetime", "value": "yesterday"},
        {"$type": "UUID"},
        {"$type": "Color", "value": "blue"},
        {"$type": "Order", "id": 1},
        {"$type": "ndarray", "dtype": "O", "shape": [1], "data": b"12345678"},
        {"$type": "ndarray", "dtype": "<f8", "shape": [9], "data": b"12345678"},
    ],
    ids=lambda table: f"{table['$type']}",
)
def test_invalid_typed_values_of_a_peer_raise_payload_error(table: dict[str, object]) -> None:
    if table["$type"] == "ndarray":
        pytest.importorskip("numpy")
    with pytest.raises(PayloadError) as raised:
        unpack(pack(table), STANDARD.object_hook)
    assert raised.value.__cause__ is not None
    assert unpack(pack({"$type": 5})) == {"$type": 5}
