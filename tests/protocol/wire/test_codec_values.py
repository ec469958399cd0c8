"""`Codec.standard`: a value arrives equal, or its publisher refuses it."""

import enum
import itertools
import threading
from dataclasses import InitVar, asdict, dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest

pytest.importorskip("numpy", reason="numpy is not installed: pip install -e '.[dev]'")

import numpy as np
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from crdtpubsub import Codec, PayloadError, SyncNode
from crdtpubsub._protocol.wire.payload import pack, unpack
from tests.support.strategies import plain_data

BERLIN = ZoneInfo("Europe/Berlin")


class Shape(enum.Enum):
    TEXT = "a"
    TUPLE = (1, (2, 3))
    LIST = [1, [2, 3]]  # noqa: RUF012
    MIXED = (1, [2, 3])
    DICT = {"a": (1,)}  # noqa: RUF012
    DAY = date(2024, 2, 29)


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Price(Decimal, enum.Enum):
    LOW = "1.10"


class Point(NamedTuple):
    x: int
    y: Any


@dataclass(frozen=True, slots=True)
class Box:
    item: Any = None


@dataclass(frozen=True)
class Job:
    item: Any
    id: UUID = field(init=False, default_factory=uuid4)


@dataclass
class Cached:
    words: list[str]
    unique: set[str] = field(init=False)
    lock: Any = field(init=False, compare=False, default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self.unique = set(self.words)


@dataclass
class Cents:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 100


@dataclass
class Appends:
    items: list[int]

    def __post_init__(self) -> None:
        self.items.append(0)


@dataclass
class Salted:
    name: str
    salt: InitVar[int]


@dataclass
class Tree:
    children: list[Any]
    parent: Any = field(init=False, compare=False, repr=False, default=None)

    def __post_init__(self) -> None:
        for child in self.children:
            child.parent = self


@dataclass
class Samples:
    values: np.ndarray = field(init=False, default_factory=lambda: np.zeros(5000))


class Moment(datetime):
    """Adds nothing, like the datetimes of libraries that freeze time."""


class Nanos(datetime):
    """Has more precision, like `pandas.Timestamp`; equals nothing else, like `pandas.NaT`."""

    __hash__ = datetime.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


class Money(Decimal):
    def __str__(self) -> str:
        return f"${Decimal(self)}"


class Metres(np.ndarray):
    def __array_finalize__(self, _source: object) -> None:
        self.unit = "m"


class Seasonal(tzinfo):
    def utcoffset(self, at: datetime | None) -> timedelta | None:
        return at and timedelta(hours=1 + (3 < at.month < 11))


TYPES = (Shape, Right, Box, Job, Cached, Cents, Appends, Salted, Tree, Samples)
CODEC = Codec.standard(*TYPES)

zones = st.none() | st.sampled_from([UTC, BERLIN, timezone(timedelta(hours=5, minutes=30))])
moments = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=zones)  # noqa: DTZ001
numeric = arrays.arrays(arrays.scalar_dtypes(), arrays.array_shapes(min_dims=0, min_side=0))
supported = st.one_of(
    moments,
    st.sampled_from([datetime(2026, 10, 25, 2, 30, fold=n, tzinfo=BERLIN) for n in (0, 1)]),
    st.dates(),
    st.times(timezones=zones),
    st.timedeltas(),
    st.decimals(allow_nan=False),
    st.uuids(),
    st.sampled_from([*Shape, *Right, Right.READ | Right.WRITE, Right(0), Price.LOW]),
    st.builds(Cached, st.lists(st.text("ab", max_size=2), max_size=3)),
    moments.map(lambda x: Moment.combine(x.date(), x.timetz())),
    st.decimals(allow_nan=False).map(Money),
    st.integers(-128, 127).map(np.int8),
    numeric,
)
doubtful = st.one_of(
    st.builds(Cents, st.integers(0, 2)),
    st.builds(Appends, st.builds(list)),
    st.builds(Salted, st.just("a"), st.just(1)),
    moments.map(lambda x: Nanos.combine(x.date(), x.timetz())),
    st.lists(st.booleans(), min_size=2, max_size=2).map(lambda x: np.ma.array([1, 2], mask=x)),
    st.just(np.arange(3).view(Metres)),
    st.just(time(9, tzinfo=Seasonal())),
    st.sampled_from([{1}, 1j, object(), {"$type": "Box"}]),
)
tags = st.sampled_from(["date", "UUID", "Decimal", "ndarray", "Box", "Shape", "Job", "other"])
typed_keys = st.sampled_from(["value", "item", "name", "$tuples", "label"])
typed_texts = st.sampled_from(["2024-02-29", "a", "TEXT", "1.5"])


def nested(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.recursive(
        leaves | plain_data,
        lambda inner: st.one_of(
            st.lists(inner, max_size=3),
            st.lists(inner, max_size=3).map(tuple),
            st.dictionaries(st.sampled_from(["a", 1, (1, 2)]), inner, max_size=3),
            st.builds(
                lambda tag, rest: {"$type": tag, **rest},
                tags,
                st.dictionaries(typed_keys, typed_texts | inner, min_size=1, max_size=2),
            ),
            st.builds(Point, st.just(1), inner),
            st.builds(Box, inner),
            st.builds(Job, inner),
        ),
        max_leaves=5,
    )


def through(value: object, writer: Codec | None = CODEC, reader: Any = CODEC) -> Any:
    return unpack(pack(value, codec=writer), reader and reader.object_hook)


def assert_same(got: Any, sent: Any, *, in_dataclass: bool = False) -> None:
    """Compare more strictly than `==`, which ignores zones, folds, masks and element types."""
    if is_dataclass(sent):
        assert type(got) is type(sent)
        for each in filter(lambda x: x.compare, fields(sent)):
            assert_same(getattr(got, each.name), getattr(sent, each.name), in_dataclass=True)
    elif isinstance(sent, dict):
        assert got.keys() == sent.keys()
        for key in sent:
            assert_same(got[key], sent[key], in_dataclass=in_dataclass)
    elif isinstance(sent, list | tuple):
        assert type(got) is (tuple if in_dataclass and isinstance(sent, tuple) else list)
        for pair in zip(got, sent, strict=True):
            assert_same(*pair, in_dataclass=in_dataclass)
    elif isinstance(sent, np.ndarray):
        assert (got.dtype, got.shape, got.tobytes()) == (sent.dtype, sent.shape, sent.tobytes())
        assert not np.ma.is_masked(sent)
        assert not hasattr(sent, "unit")
    else:
        assert sent == got
        if isinstance(sent, datetime | time):
            assert (got.tzinfo, got.fold) == (sent.tzinfo, sent.fold)


@given(nested(supported))
def test_supported_value_arrives_equal(value: object) -> None:
    assert_same(through(value), value)


@given(nested(supported | doubtful))
def test_any_value_arrives_equal_or_is_refused(value: object) -> None:
    try:
        packed = pack(value, codec=CODEC)
    except PayloadError:
        return
    assert_same(unpack(packed, CODEC.object_hook), value)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Cents(1), "constructor of Cents would change its field 'amount'"),
        (Appends([]), "constructor of Appends would change its field 'items'"),
        (Salted("a", 1), "missing 1 required positional argument: 'salt'"),
        (Nanos(2024, 2, 29), "would change as a datetime"),
        (np.ma.array([1, 2], mask=[0, 1]), "would lose its mask"),
        (np.arange(3).view(Metres), "would lose its mask or its attributes"),
        (time(9, tzinfo=Seasonal()), "has no UTC offset"),
        ({"$type": "Box"}, "would arrive as a Box"),
        (enum.Enum("Shape", "ONE").ONE, "another class named Shape"),
    ],
    ids=itertools.count(),
)
def test_refusal_names_its_reason(value: object, reason: str) -> None:
    before = repr(value)
    with pytest.raises(PayloadError, match=reason):
        pack(value, codec=CODEC)
    assert repr(value) == before


def test_links_to_the_parent_are_restored_by_the_constructor() -> None:
    sent = Tree([Tree([Tree([]), Tree([])]), Tree([])])
    got = through(sent)
    assert got == sent
    for tree in (got, sent):
        assert [child.parent is tree for child in tree.children] == [True, True]


def test_constructor_is_checked_with_arguments_that_cannot_be_deep_copied() -> None:
    job = Job([Cached(["a"]), memoryview(b"ab")])
    assert through(job) == job


def test_array_in_a_derived_field_is_compared_in_full() -> None:
    samples = Samples()
    assert through(samples).values.flags.writeable  # the constructor's own
    samples.values[2500] = 1
    assert through(samples).values[2500] == 1


@pytest.mark.parametrize("fold", [0, 1])
def test_subclass_of_datetime_is_accepted_in_the_hour_that_repeats(fold: int) -> None:
    sent = Moment(2026, 10, 25, 2, 30, fold=fold, tzinfo=ZoneInfo.no_cache("Europe/Berlin"))
    assert through(sent).isoformat() == sent.isoformat()


def test_time_zone_without_a_name_or_unknown_to_the_reader_arrives_as_its_offset() -> None:
    summer = datetime(2026, 7, 1, 12, tzinfo=Seasonal())
    assert through(summer).isoformat() == "2026-07-01T12:00:00+02:00"
    for zone in ("Mars/Olympus", "Asia/Tokyo", "/etc/localtime"):
        table = {"$type": "datetime", "value": summer.isoformat(), "zone": zone}
        assert through(table, writer=None).isoformat() == summer.isoformat()


@pytest.mark.parametrize(
    "table",
    [
        {"$type": "date", "label": "Birthday"},
        {"$type": "date", "value": "2024-02-29", "label": "Birthday"},
        {"$type": "datetime", "value": "yesterday"},
        {"$type": "UUID"},
        {"$type": "Shape", "sides": 3},
        {"$type": "ndarray", "dtype": "O", "shape": [1], "data": b"12345678"},
        {"$type": "ndarray", "dtype": "<f8", "shape": [9], "data": b"12345678"},
        {"$type": 5},
    ],
    ids=itertools.count(),
)
def test_plain_dict_with_a_type_key_arrives_unchanged(table: dict[str, object]) -> None:
    for writer, reader in itertools.product([CODEC, None], repeat=2):
        assert through(table, writer, reader) == table


def test_merged_metadata_keeps_typed_values_and_plain_dicts_apart() -> None:
    day, plain = date(2024, 2, 29), {"$type": "date", "value": "2024-02-29"}
    with SyncNode(codec=CODEC) as node, node.client() as client:
        client.join("room", meta={"day": day, "plain": plain})
        client.update("room", meta={"more": [day, plain]}, merge=True)
        assert client.meta("room") == {"day": day, "plain": plain, "more": [day, plain]}


class Team(enum.StrEnum):
    RED = "red"


class Rank(enum.IntEnum):
    FIRST = 1

    @classmethod
    def _missing_(cls, value):
        return cls.FIRST


@dataclass(frozen=True, slots=True)
class Seat:
    team: Team
    rank: Rank | None
    either: Team | str = "red"
    unresolved: Nowhere = "red"  # noqa: F821


@dataclass(frozen=True, slots=True)
class BoxSeat(Seat):
    __module__ = "enum"  # which cannot resolve the inherited annotations


@pytest.mark.parametrize("cls", [Seat, BoxSeat])
@pytest.mark.parametrize(
    "values", [(Team.RED, Rank.FIRST), ("blue", 2), (["red"], True), (Team.RED, None)]
)
def test_field_keeps_its_registered_enum_and_any_other_value(cls, values) -> None:
    codec = Codec.standard(cls, Team, Rank)
    seat = cls(*values)
    packed = pack(seat, codec=codec)
    assert packed == pack({"$type": cls.__name__, **asdict(seat)})
    assert repr(unpack(packed, codec.object_hook)) == repr(seat)


type OptionalSide = Side | None
type SameSide = Side
type Unresolved = Nowhere  # noqa: F821


@dataclass
class Match:
    later: Side | None
    quoted: "Side"  # noqa: UP037
    alias: OptionalSide
    alias_in_union: SameSide | None
    unresolved: Unresolved = "home"


class Side(enum.StrEnum):
    HOME = "home"


def test_field_keeps_an_enum_that_is_defined_later_or_has_an_alias() -> None:
    codec = Codec.standard(Match, Side)
    match = Match(*[Side.HOME] * 4)
    assert repr(unpack(pack(match, codec=codec), codec.object_hook)) == repr(match)


def test_field_with_an_unregistered_enum_arrives_as_its_value() -> None:
    codec = Codec.standard(Seat, Rank)
    seat = unpack(pack(Seat(Team.RED, Rank.FIRST), codec=codec), codec.object_hook)
    assert (type(seat.team), type(seat.rank)) == (str, Rank)
