"""`Codec.standard` with pydantic: a model arrives equal, or its publisher raises."""

from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import PurePosixPath
from typing import Annotated, Any
from uuid import UUID

import pytest

pytest.importorskip("pydantic", reason="pydantic is not installed: pip install -e '.[dev]'")

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    Json,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
)

from crdtpubsub import Codec, PayloadError
from crdtpubsub._protocol.wire.payload import pack, unpack


class Colour(Enum):
    RED = "red"


class Item(BaseModel, extra="forbid"):
    unit_price: int = Field(alias="unitPrice")
    _note: str = ""

    @computed_field
    def double(self) -> int:
        return 2 * self.unit_price


class Special(Item):
    pass


class Open(BaseModel, extra="allow"):
    pass


@dataclass
class Box:
    item: Item


ITEM = Item(unitPrice=3)


def sent(value: object, *types: type) -> Any:
    codec = Codec.standard(type(value), *types)
    return unpack(pack(value, codec=codec), codec.object_hook)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, b"\xff"),
        (float, float("inf")),
        (Decimal, Decimal("9.90")),
        (Any, datetime(2030, 1, 2, tzinfo=UTC)),
        (Any, {"$type": "Decimal", "value": "1"}),
        (Colour, Colour.RED),
        (HttpUrl, HttpUrl("https://example.com/")),
        (PurePosixPath, PurePosixPath("/a")),
        (Json, "[1]"),
        (set[tuple[int, str]], {(1, "a")}),
        (deque[int], deque([1])),
        (dict[UUID, list[Item]], {UUID(int=1): [ITEM]}),
        (dict[tuple[int, int], Colour], {(1, 2): Colour.RED}),
        (Box, Box(ITEM)),
    ],
)
def test_field_arrives_equal(kind: Any, value: object, strict: bool) -> None:
    model = create_model("Model", __config__=ConfigDict(strict=strict), field=kind)(field=value)
    assert sent(model) == model


@pytest.mark.parametrize(
    "value",
    [
        ITEM,
        Box(ITEM),
        Open(),
        Open(**{"$type": "Item", "$root": 1}),
        RootModel[list[int]]([1]),
        RootModel[dict[int, int]]({1: 2}),
    ],
)
def test_model_arrives_equal(value: object) -> None:
    assert sent(value, Item) == value


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (SecretStr, "hidden"),
        (Any, (1, 2)),
        (Any, ITEM),
        (Item, Special(unitPrice=1)),
        (Annotated[int, AfterValidator(lambda x: x + 1)], 1),
        (Annotated[int, Field(default=0, exclude=True)], 1),
    ],
)
def test_field_that_would_change_is_refused(kind: Any, value: object) -> None:
    with pytest.raises(PayloadError, match="its field 'field'"):
        sent(create_model("Model", field=kind)(field=value))


def test_private_state_and_invalid_models_are_refused() -> None:
    noted = Item(unitPrice=1)
    noted._note = "x"  # noqa: SLF001 (of the test's own model)
    for value in (noted, Item.model_construct(unit_price="x")):
        with pytest.raises(PayloadError):
            sent(value)


def test_reader_creates_only_listed_models_and_validates_them() -> None:
    codec = Codec.standard()
    assert unpack(pack(ITEM, codec=codec), codec.object_hook) == {"$type": "Item", "unit_price": 3}
    with pytest.raises(PayloadError, match="unit_price"):
        unpack(pack({"$type": "Item", "unit_price": "x"}), Codec.standard(Item).object_hook)
