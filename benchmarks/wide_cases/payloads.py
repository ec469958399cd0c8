"""The data that the cases send, and how the rivals encode it."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgpack
from pydantic import BaseModel, TypeAdapter

ID: Final = UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8")
SMALL: Final = {"type": "chat.message", "user": 4711, "at": 1.5e9, "text": "see you at noon"}
NESTED: Final = {  # 1.1 kB
    "id": str(ID),
    "type": "order.updated",
    "at": 1.7e9,
    "version": 3,
    "paid": True,
    "customer": {
        "id": 4711,
        "name": "Zoë Müller",
        "email": "zoe@example.com",
        "tags": ["new", "eu"],
        "address": {"street": "Hauptstraße 1", "city": "Köln", "zip": "50667"},
    },
    "lines": [
        {
            "sku": f"SKU-{i:05}",
            "title": f"Article number {i}",
            "count": i,
            "price": 9.9 * i,
            "options": {"colour": "red", "size": "M"},
        }
        for i in range(9)
    ],
}


@dataclass
class Line:
    sku: str
    count: int
    price: Decimal


@dataclass
class Order:
    id: UUID
    at: datetime
    customer: str
    lines: list[Line]


class LineModel(BaseModel):
    sku: str
    count: int
    price: Decimal


class OrderModel(BaseModel):
    id: UUID
    at: datetime
    customer: str
    lines: list[LineModel]


def order(lines: int = 5) -> Order:
    at = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    return Order(ID, at, "Ann", [Line(f"SKU-{i}", i, Decimal("9.90")) for i in range(lines)])


def order_model(lines: int = 5) -> OrderModel:
    return OrderModel.model_validate(order(lines), from_attributes=True)


def rows(count: int) -> list[dict[str, Any]]:
    return [
        {
            "id": i,
            "name": f"user {i}",
            "score": i * 0.37,
            "tags": ["a", "b"],
            "ok": True,
            "email": f"user{i}@example.com",
            "city": "Lisbon",
        }
        for i in range(count)
    ]


@dataclass(frozen=True)
class Payload:
    create: Callable[[], Any]
    classes: tuple[type, ...] | None = None
    """The arguments of `Codec.standard`; None for a node without a codec."""


PAYLOADS: Final = {
    "small": Payload(lambda: SMALL),
    "nested": Payload(lambda: NESTED),
    "nested-codec": Payload(lambda: NESTED, ()),
    "dataclass": Payload(order, (Order, Line)),
    "pydantic": Payload(order_model, (OrderModel,)),
    "rows-100k": Payload(lambda: rows(1100)),
    "rows-5m": Payload(lambda: rows(53_000)),
    "bytes-100k": Payload(lambda: os.urandom(100_000)),
    "bytes-5m": Payload(lambda: os.urandom(5_000_000)),
}


def rival_codec(data: object) -> tuple[Callable[[Any], bytes], Callable[[Any], Any]]:
    """Return `pack` and `unpack`: pydantic's JSON for typed values, as in FastStream."""
    if isinstance(data, Order | OrderModel):
        adapter = TypeAdapter[Any](type(data))
        return adapter.dump_json, adapter.validate_json
    return msgpack.Packer().pack, msgpack.unpackb
