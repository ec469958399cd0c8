"""Values of custom types, and a codec that knows them."""

import enum
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

from crdtpubsub import Codec


class Color(enum.Enum):
    RED = "red"
    MIX = ("red", (1, 2))


class Right(enum.Flag):
    READ = 1
    WRITE = 2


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
