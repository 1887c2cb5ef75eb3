"""Job data has the forms that serde reads and writes."""

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import PurePosixPath
from typing import Annotated, Generic, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

import attrs
import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel

from tests.system.integrations.rustq.places import Place, Seen, serving
from tq.errors import BadRequest
from tq.integrations.rustq.handlers import Handlers, PayloadError, decoded
from tq.integrations.rustq.job import encode_data

T = TypeVar("T")
Digest = NewType("Digest", bytes)
RAW, NUMBERS = b"\x00\xff", [0, 255]
ID = UUID(int=7)
NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)


class Colour(Enum):
    RED = "Red"


@dataclass
class Box(Generic[T]):
    value: T


@dataclass
class Blob:
    data: bytes


@dataclass
class Samples:
    data: list[int]


@attrs.define
class Part:
    data: bytes


class Row(NamedTuple):
    count: int
    data: bytes


class Entry(TypedDict):
    data: bytes


class Upload(BaseModel):
    content: Annotated[bytes, Field(alias="Content")]
    parts: list[bytes | None] = []


class Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    data: bytes
    at: datetime


@dataclass
class Order:
    id: UUID
    colour: Colour
    at: datetime
    day: date
    price: Decimal
    wait: timedelta
    uploads: list[Upload]
    by_colour: dict[Colour, bytes]
    signature: Digest | None


ORDER = Order(
    ID,
    Colour.RED,
    NOON,
    NOON.date(),
    Decimal("1.50"),
    timedelta(seconds=1.5),
    [Upload(Content=RAW)],
    {Colour.RED: RAW},
    Digest(RAW),
)


def argument_for(annotation, data):
    def handler(job): ...

    handler.__annotations__ = {"job": annotation}
    handlers = Handlers()
    handlers.add("work", handler, is_async=False, decode=None)
    return decoded(handlers.registered["work"], json.dumps(data).encode())


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Colour.RED, "Red"),
        (ID, "00000000-0000-0000-0000-000000000007"),
        (NOON, "2030-01-02T12:00:00Z"),
        (NOON.astimezone(timezone(timedelta(hours=2))), "2030-01-02T14:00:00+02:00"),
        (NOON.replace(tzinfo=None, microsecond=5), "2030-01-02T12:00:00.000005"),
        (NOON.date(), "2030-01-02"),
        (time(1, 2), "01:02:00"),
        (timedelta(seconds=1.5), {"secs": 1, "nanos": 500_000_000}),
        (Decimal("1E+3"), "1000"),
        (PurePosixPath("/a"), "/a"),
        ({1}, [1]),
        (RAW, NUMBERS),
        ([bytearray(RAW), None], [NUMBERS, None]),
        (Part(RAW), {"data": NUMBERS}),
        (Upload(Content=RAW, parts=[RAW]), {"Content": NUMBERS, "parts": [NUMBERS]}),
        ({Colour.RED: {NOON.date(): RAW}, 1: 2}, {"Red": {"2030-01-02": NUMBERS}, "1": 2}),
    ],
)
def test_a_field_is_written_as_serde_writes_it(value, expected):
    assert json.loads(encode_data(Box(value))) == {"value": expected}


@pytest.mark.parametrize(
    "value",
    [object(), float("nan"), Decimal("NaN"), Decimal("1E+999999"), timedelta(-1), {(1, 2): 3}, "\ud800"],
)
def test_a_field_that_cannot_be_written_is_named(value):
    with pytest.raises(BadRequest, match=r"must be JSON: value\.0"):
        encode_data(Box([value]))


def test_data_that_contains_itself_is_refused():
    box = Box(None)
    box.value = box
    with pytest.raises(BadRequest, match="must be JSON"):
        encode_data(box)


@pytest.mark.parametrize(
    ("annotation", "data", "expected"),
    [
        (Blob, {"data": NUMBERS}, Blob(RAW)),
        (Blob, {"data": []}, Blob(b"")),
        (Blob, {"data": "text"}, Blob(b"text")),
        (dict[str, list[Blob | None]], {"a": [{"data": NUMBERS}, None]}, {"a": [Blob(RAW), None]}),
        (Part, {"data": NUMBERS}, Part(RAW)),
        (Row, [1, NUMBERS], Row(1, RAW)),
        (Entry, {"data": NUMBERS}, {"data": RAW}),
        (Upload, {"Content": NUMBERS, "parts": [NUMBERS, None]}, Upload(Content=RAW, parts=[RAW, None])),
        (Strict, {"data": NUMBERS, "at": "2030-01-02T12:00:00Z"}, Strict(data=RAW, at=NOON)),
        (RootModel[list[bytes]], [NUMBERS], RootModel[list[bytes]]([RAW])),
        (Box[bytes], {"value": NUMBERS}, Box(RAW)),
        (Blob | Samples, {"data": NUMBERS}, Samples(NUMBERS)),
        (bytes, NUMBERS, RAW),
        (list[bytes] | None, [NUMBERS], [RAW]),
        (tuple[int, bytes], [1, NUMBERS], [1, RAW]),
        (list[int] | bytes, NUMBERS, NUMBERS),
    ],
)
def test_a_list_of_numbers_is_accepted_as_bytes(annotation, data, expected):
    assert argument_for(annotation, data) == expected


@pytest.mark.parametrize("numbers", [[256], [-1], [True], [1.0], ["1"]])
def test_other_lists_are_not_bytes(numbers):
    with pytest.raises(PayloadError, match="data: Input should be a valid bytes"):
        argument_for(Blob, {"data": numbers})


async def test_a_handler_gets_the_record_that_was_added(place: Place) -> None:
    seen = Seen()

    async def ship(order: Order) -> None:
        await seen(order)

    async with place.queue() as queue, serving(queue, ship=ship):
        await queue.add("ship", ORDER)
        assert await seen.count(1) == [ORDER]
