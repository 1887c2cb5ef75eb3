"""A type is converted alike, whether it is written out or stands behind an alias, a NewType or a variable."""

import json
from dataclasses import dataclass
from datetime import date
from typing import Annotated, NewType, NotRequired, ReadOnly, TypedDict

import pydantic
import pytest

from tq import App, BadRequest
from tq.app.values.serialization import pack_result, unpack_result

DAY = date(2027, 1, 31)


class Options(pydantic.BaseModel):
    dry_run: bool = False


@dataclass
class Window:
    start: date = DAY


@dataclass
class Box[T]:
    item: T
    size: int = 1


class Row(TypedDict):
    due: ReadOnly[NotRequired[date]]


type Tree = list[Tree] | date


def written_out(hint):
    def task(value: hint): ...

    return task


def behind_an_alias(hint):
    type Alias = hint
    return written_out(Alias)


def behind_a_generic_alias(hint):
    type Alias[T] = Annotated[T, "note"]
    return written_out(Alias[hint])


def behind_a_new_type(hint):
    return written_out(NewType("Own", hint))


def behind_a_bound(hint):
    def task[T: hint](value: T): ...

    return task


pytestmark = pytest.mark.parametrize(
    "task_of", [written_out, behind_an_alias, behind_a_generic_alias, behind_a_new_type, behind_a_bound]
)


def decode(function, document):
    args, kwargs = App().task(function).definition.decode_arguments(json.dumps(document).encode())
    (value,) = (*args, *kwargs.values())
    return value


@pytest.mark.parametrize(
    ("hint", "document", "value"),
    [
        (date, ["2027-01-31"], DAY),
        (list[int], [1], [1]),
        (list, [1], [1]),
        (Options, {"dry_run": True}, Options(dry_run=True)),
        (Options | None, {"dry_run": True}, Options(dry_run=True)),
        (Row, {"value": {"due": "2027-01-31"}}, {"due": DAY}),
        (Box[date], {"value": {"item": "2027-01-31"}}, Box(DAY)),
        (Tree, {"value": [["2027-01-31"]]}, [[DAY]]),
        (pydantic.JsonValue, {"value": {"a": [1]}}, {"a": [1]}),
    ],
)
def test_a_value_is_converted(task_of, hint, document, value):
    assert decode(task_of(hint), document) == value


@pytest.mark.parametrize(
    ("hint", "document"),
    [
        (Options, {"dry_rnu": True}),
        (Options | None, {"dry_rnu": True}),
        (Window, {"value": {"strat": "2027-02-01"}}),
        (Box[date], {"value": {"item": "2027-01-31", "szie": 2}}),
        (str, {"vaule": "a"}),
    ],
)
def test_a_mistyped_key_is_refused(task_of, hint, document):
    with pytest.raises(BadRequest):
        decode(task_of(hint), document)


def test_the_missing_value_of_pydantic_arrives(task_of):
    class Change(pydantic.BaseModel):
        name: str | pydantic.MISSING = pydantic.MISSING

    types = App().task(task_of(Change)).definition.types

    assert unpack_result(pack_result(Change(), types), types).name is pydantic.MISSING
