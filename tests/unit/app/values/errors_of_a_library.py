"""Exceptions with the enums and records of their own module, which no task's module imports."""

from dataclasses import dataclass
from enum import Enum, IntFlag, StrEnum
from typing import Any, NamedTuple

import attrs
import pydantic


class Reason(Enum):
    STOLEN = "stolen"
    PAIR = (1, 2)


class Network(StrEnum):
    VISA = "visa"


class Checks(IntFlag):
    CVC = 1
    ZIP = 2


@dataclass(frozen=True)
class Card:
    detail: Any


@attrs.frozen
class Terminal:
    _detail: Any


class Charge(pydantic.BaseModel):
    detail: Any = pydantic.Field(alias="Detail")


@pydantic.dataclasses.dataclass
class Refund:
    detail: Any = pydantic.Field(alias="Detail")


class Line(NamedTuple):
    detail: Any


class Declined(Exception):
    code = "unknown"

    def __init__(self, *args, **attributes):
        super().__init__(*args)
        vars(self).update(attributes)


class ConfirmPayment(Exception):
    def __init__(self, url):
        super().__init__(url)
        self.url = url


def released_examples():
    """The exceptions whose saved forms, as release 0.10.0 wrote them, are in `released_exceptions.json`."""
    declined = Declined("no", 7, status=402, pair=(1, 2), inner=KeyError("k"))
    declined.__cause__ = FileNotFoundError(2, "missing", "a.txt")
    try:
        pydantic.TypeAdapter(list[int]).validate_python(["x"])
    except pydantic.ValidationError as error:
        return {"declined": declined, "os": declined.__cause__, "validation": error}
