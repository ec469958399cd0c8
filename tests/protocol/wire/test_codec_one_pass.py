"""The standard codec's shortcut has the outcome of the general path, or leaves the value to it."""

import enum
import itertools
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Literal, NamedTuple, Optional
from uuid import UUID

import pytest

pytest.importorskip("pydantic", reason="pydantic is not installed: pip install -e '.[dev]'")

import msgpack
from hypothesis import given
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    computed_field,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)

from crdtpubsub import Codec, PayloadError
from crdtpubsub._protocol.wire.payload import pack, unpack
from tests.support.costs import count_calls
from tests.support.samples import AT, ID, ORDER, Color, Order, Right
from tests.support.strategies import plain_data


class Size(enum.StrEnum):
    LARGE = "large"


class Text(str):
    __slots__ = ()


class Pair(NamedTuple):
    first: object
    second: object


@dataclass
class Box:
    item: Any


@dataclass
class Checked:
    item: Any
    copy: Any = field(init=False)

    def __post_init__(self) -> None:
        self.copy = [self.item]


@dataclass
class Doubles:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 2


class Line(BaseModel, frozen=True, extra="forbid"):
    count: int = Field(default=1, gt=0, alias="Count")
    price: Decimal = Decimal("9.90")

    @computed_field
    def total(self) -> Decimal:
        return self.price


class SpecialLine(Line):
    pass


class Tree(BaseModel):
    children: list[Tree] = []


class Open(BaseModel, extra="allow"):
    @cached_property
    def cached(self) -> int:
        return 1


class Private(BaseModel):
    _note: str = ""


class Stripped(BaseModel, str_strip_whitespace=True):
    text: str


class Number(BaseModel):
    n: int = 1


class Unequal(Number):
    __hash__ = None

    def __eq__(self, other: object) -> bool:
        return self is other


class OwnInit(Number):
    def __init__(self, n: int = 1) -> None:
        super().__init__(n=n + 1)


class PostInit(Number):
    def model_post_init(self, _context: object) -> None:
        self.n += 1


class OwnDump(Number):
    def model_dump(self, **_options: Any) -> dict[str, Any]:
        return {"n": str(self.n)}


class OwnValidate(Number):
    @classmethod
    def model_validate(cls, *_dump: Any, **_options: Any) -> Any:
        return cls(n=0)


class FieldSerializer(Number):
    write = field_serializer("n")(lambda n: str(n))  # noqa: PLW0108


class ModelSerializer(Number):
    write = model_serializer(lambda self: {"n": str(self.n)})


class ModelValidator(Number):
    read = model_validator(mode="before")(lambda dump: {"n": dump.get("n", 0) + 1})


def changed(model: BaseModel, **attributes: object) -> BaseModel:
    for name, value in attributes.items():
        setattr(model, name, value)
    return model


def with_cached_property() -> Open:
    model = Open()
    assert model.cached
    return model


def without_field() -> Number:
    model = Number()
    del model.n
    return model


MODELS = [
    *(Line(), SpecialLine(), Line.model_construct(count=0), Line.model_construct(count=True)),
    *(Tree(), Tree(children=[Tree()]), Open(), Open(more=(1,)), with_cached_property()),
    *(Private(), changed(Private(), _note="x"), changed(Stripped(text=""), text=" a")),
    *(
        Number(),
        without_field(),
        changed(Number(), n="1"),
        Number.model_validate({"m": 1}, extra="allow"),
    ),
    *(Unequal(), OwnInit(), PostInit(), OwnDump(), OwnValidate(), FieldSerializer()),
    *(ModelSerializer(), ModelValidator(), RootModel[int](1)),
    create_model("Tagged", **{"$type": (str, "Box")})(),
]
LEAVES = [
    *(
        None,
        True,
        0,
        1,
        -1,
        2**53 + 1,
        2**64,
        1.0,
        float("nan"),
        float("inf"),
        "a",
        "$type",
        "\ud800",
        b"a",
    ),
    *(Decimal("1.5"), Decimal("NaN"), Decimal("Infinity"), Decimal("1" * 200), ID, AT),
    *(datetime(2030, 1, 2), date(2030, 1, 2), time(9, tzinfo=UTC), timedelta(-1)),  # noqa: DTZ001
    *(Color.RED, Color.MIX, Size.LARGE, Right.READ, Right(3), Text("a"), bytearray(1), {1}),
    *(Doubles(0), Doubles(1), msgpack.ExtType(1, b""), msgpack.Timestamp(1)),
]
KINDS = [
    *(Any, None, bool, int, float, str, bytes, Decimal, UUID, datetime, date, time, timedelta),
    *(Color, Size, Right, Literal["a", 1], Literal[True], Literal[Size.LARGE], int | str, Box),
    *(Line, Tree, Number, list, dict, dict[int, int], dict[UUID, int], tuple[int, ...]),
    Annotated[int, Field(gt=0)],
    Annotated[int, Field(strict=True)],
    Annotated[int, Field(default=0, exclude=True)],
    Annotated[int, Field(default=0, exclude_if=bool)],
    Annotated[int, AfterValidator(abs)],
    Annotated[int, PlainSerializer(str)],
    Annotated[float, Field(allow_inf_nan=False)],
    Annotated[str, Field(pattern="^a$")],
    Annotated[Decimal, Field(max_digits=2)],
    Annotated[list[int], Field(min_length=2)],
]
CODEC = Codec.standard(Box, Checked, Doubles, Line, Order, Color, Right)
GENERAL = Codec(lambda value: CODEC.default(value), CODEC.object_hook)  # noqa: PLW0108

keys = st.sampled_from(["a", "$type", "value", 1, None, (1, 2), ID, Text("b")])
values = st.recursive(
    st.sampled_from([*LEAVES, *MODELS]) | plain_data,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        inner.map(lambda item: [item] * 10),
        st.lists(inner, max_size=3).map(tuple),
        st.dictionaries(keys, inner, max_size=2),
        st.dictionaries(keys, inner, max_size=2).map(OrderedDict),
        st.builds(Pair, inner, inner),
        st.builds(Box, inner),
        st.builds(Checked, inner),
    ),
    max_leaves=4,
)


def outcome(value: object, codec: Codec) -> bytes | None:
    try:
        return pack(value, codec=codec)
    except PayloadError:
        return None


def takes_one_pass(value: object) -> bool:
    """The general path unpacks its result, as a trial."""
    return not count_calls(lambda: pack(value, codec=CODEC))[unpack.__qualname__]


@given(values)
def test_dataclass_has_the_same_outcome_on_both_paths(value: object) -> None:
    for data in (value, Box(value), {"first": Box(1), "second": value}):
        assert outcome(data, CODEC) == outcome(data, GENERAL)


@pytest.mark.parametrize("model", MODELS, ids=lambda model: type(model).__name__)
def test_model_has_the_same_outcome_on_both_paths(model: BaseModel) -> None:
    outer = create_model("Outer", inner=type(model)).model_construct(inner=model)
    for data in (model, outer):
        assert outcome(data, CODEC) == outcome(data, GENERAL)


@pytest.mark.filterwarnings("ignore::pydantic.warnings.UnsupportedFieldAttributeWarning")
@pytest.mark.parametrize("kind", KINDS, ids=itertools.count())
def test_unvalidated_field_has_the_same_outcome_on_both_paths(kind: Any) -> None:
    nullable = Optional[kind]  # noqa: UP045  (`None | None` is an error)
    models = [create_model("Model", field=x) for x in (kind, list[kind], dict[str, nullable])]
    for item in (*LEAVES, Line(), SpecialLine(), Tree(), Number(), Box(1), [], (1,), {1: 1}):
        for value in (item, [item], [item] * 10, {"a": item}, {"$type": item}):
            for cls in models:
                model = cls.model_construct(field=value)
                assert outcome(model, CODEC) == outcome(model, GENERAL), (cls.model_fields, value)


class Invoice(BaseModel):
    model_config = ConfigDict(from_attributes=True, strict=True)

    id: UUID = ID
    at: datetime = AT
    discount: float = 0
    size: Size = Size.LARGE
    state: Literal["open", "paid"] = "open"
    first: Line | None = None
    lines: list[Line] = [Line()] * 50
    more: dict[str, Any] = Field(default_factory=lambda: {"a": [1.5, ID]})


@pytest.mark.parametrize(
    "value",
    [ORDER, Box((1, [Size.LARGE])), Checked(1), Invoice(), [ORDER] * 50, {"n": 1, "line": Line()}],
    ids=lambda value: type(value).__name__,
)
def test_usual_value_takes_one_pass(value: object) -> None:
    assert takes_one_pass(value)
    assert pack(value, codec=CODEC) == pack(value, codec=GENERAL)


def test_rebuilt_model_gets_its_trial() -> None:
    cls = create_model("Model", text=str)
    model = cls(text="A")
    assert takes_one_pass(model)
    cls.model_config["str_to_lower"] = True
    cls.model_rebuild(force=True)
    with pytest.raises(PayloadError, match="its field 'text'"):
        pack(model, codec=CODEC)


def test_long_or_cyclic_value_is_left_to_the_general_path() -> None:
    long = Box([[0]] * 40_000)
    assert not takes_one_pass(long)
    assert unpack(pack(long, codec=CODEC), CODEC.object_hook) == long
    cycle = Box(None)
    cycle.item = cycle
    with pytest.raises(PayloadError, match="contains itself"):
        pack(cycle, 2**16, codec=CODEC)
