"""The classes that the `python` expressions of vectors/values.json may name."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from tq.app.values.classes import ValueTypes


class Colour(Enum):
    RED = "red"


@dataclass
class Point:
    x: int
    pair: tuple[int, int]


class Order(BaseModel):
    id: int
    note: str = ""


CLASSES = (Colour, Point, Order, date, datetime, time, timedelta, Decimal, UUID, ZoneInfo)
TYPES = ValueTypes((), dict.fromkeys((Colour, Point, Order)))


def evaluate(expression):
    return eval(expression, {"UTC": UTC, **{cls.__name__: cls for cls in CLASSES}})  # noqa: S307
