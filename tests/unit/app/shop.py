"""An application with one value of every supported type."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path, PureWindowsPath
from typing import Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic

from tq import App

T = TypeVar("T")
app = App()


class Plan(enum.StrEnum):
    FREE = "free"


class Size(enum.Enum):
    SMALL = (1, 2)


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and self.cents == other.cents

    def __repr__(self) -> str:
        return f"Money({self.cents})"


app.register_type(Money, lambda money: money.cents, Money)


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    tags: tuple[str, ...] = ()


@dataclass
class Invoice:
    total: int
    lines: list[Line] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.total *= 2
        self.label = f"total {self.total}"


@attrs.define
class Parcel:
    day: date
    fee: Money


class Order(pydantic.BaseModel, extra="allow"):
    order_id: UUID = pydantic.Field(alias="orderId")
    plan: Plan = Plan.FREE
    url: pydantic.HttpUrl | None = None
    token: pydantic.SecretStr | None = None
    _seen: int = 1


class RushOrder(Order):
    window: tuple[int, int]


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


Ids = pydantic.RootModel[list[int]]
ID = UUID(int=7)
VALUES = [
    ID,
    Decimal("1.10"),
    Fraction(1, 3),
    1 + 2j,
    -(2**80),
    date(2030, 1, 2),
    time(9, 30, tzinfo=UTC),
    timedelta(days=-400, microseconds=1),
    datetime.fromisoformat("2030-01-02T03:04:05.000006"),
    datetime(2030, 1, 2, tzinfo=UTC),
    datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris")),
    Path("/a/b"),
    PureWindowsPath("c:/a"),
    ip_address("::1"),
    ip_network("192.0.2.0/24"),
    ip_interface("192.0.2.7/24"),
    {(1, 2)},
    frozenset({Plan.FREE}),
    Plan.FREE,
    Size.SMALL,
    Access.READ | Access.WRITE,
    Point(1, 2),
    Money(5),
    Invoice(1, [Line(Decimal(2), ("a",))]),
    Parcel(date(2030, 1, 2), Money(1)),
    Order(orderId=ID, url="https://example.com/a", token="secret", note="extra"),
    RushOrder(orderId=ID, window=(1, 2)),
    Page[Line](items=[Line(Decimal(1))]),
    Ids([1]),
    {ID: [{Plan.FREE: None, (1, ID): 2, Line(Decimal(1)): 3}]},
    {"orderId": "stays a dict"},
]


def echo(value: Order | Point | object) -> object:
    return [repr(value), value]


async def echo_async(value: Order | Point | object) -> object:
    return echo(value)


ECHO = {
    kind: app.task(kind, kind=kind)(echo_async if kind == "async" else echo)
    for kind in ("async", "thread", "process")
}


@app.task
def double(n: int) -> int:
    return 2 * n
