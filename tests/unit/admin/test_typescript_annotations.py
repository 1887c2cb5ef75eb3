"""`tq-admin typescript` keeps what pydantic's types, generic records and aliases say about a value."""

from collections import Counter, deque
from dataclasses import InitVar, dataclass
from datetime import date, datetime
from typing import (
    Annotated,
    Final,
    Generic,
    LiteralString,
    NamedTuple,
    NotRequired,
    ReadOnly,
    TypeAliasType,
    TypedDict,
    TypeVar,
)

import attrs
import pydantic.networks
import pydantic.types
import pytest
from pydantic import AwareDatetime, BaseModel, Field, Json

import tq
from tq.admin.typescript.annotations import Translator
from tq.admin.typescript.module import render

T, U = TypeVar("T"), TypeVar("U")
Pairs = TypeAliasType("Pairs", list[tuple[U, T]], type_params=(T, U))
WITHOUT_A_TYPE = {"EncoderProtocol", "Base64Encoder", "Secret", "OnErrorOmit"}
"""The first two are not annotations, and the others need an argument."""


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Labelled(Box[list[U]], Generic[T, U]):
    label: T


@dataclass
class Flags(Labelled[str, bool]): ...


@dataclass
class Seeded(Generic[T]):
    seed: InitVar[T]


@dataclass
class Nest(Generic[T]):
    inner: Nest[list[T]] | None


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Book(Generic[T]):
    pages: list[Page[T]]


class Row(TypedDict, Generic[T]):
    cell: NotRequired[T | None]


class WideRow(Row[bool], Generic[T]):
    other: ReadOnly[T]


class Point(NamedTuple, Generic[T]):
    x: T


@attrs.define
class Private(Generic[T]):
    _value: T


@pydantic.dataclasses.dataclass
class Renamed:
    user_id: str = Field(alias="userId")


class Event(BaseModel):
    at: Annotated[datetime, AwareDatetime]
    body: Json[list[bool]]


class Birthday(pydantic.Secret[date]): ...


class Name(str): ...


def declarations(hint, *, is_input=False):
    translator = Translator({})
    translator.type_of(hint, is_input=is_input)
    return [" ".join(each.split()).removeprefix("export type ") for each in translator.interfaces.values()]


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (AwareDatetime, "Date"),
        (Annotated[datetime, AwareDatetime], "Date"),
        (Annotated[pydantic.PastDatetime, AwareDatetime()], "Date"),
        (pydantic.NaiveDatetime, "string"),
        (pydantic.FutureDatetime, "Date | string"),
        (pydantic.PastDate, "string"),
        (pydantic.conlist(pydantic.PositiveInt, min_length=1), "Array<number>"),
        (pydantic.ByteSize, "number"),
        (pydantic.SecretBytes, "Uint8Array"),
        (pydantic.Secret[bool], "boolean"),
        (Birthday, "string"),
        (Json[list[bool]], "Array<boolean>"),
        (Name, "string"),
        (LiteralString, "string"),
        (Final[bool], "boolean"),
        (deque[bool], "Array<boolean>"),
        (Counter[str], "Record<string, number>"),
        (Pairs[int, str], "Array<[string, number]>"),
        (Pairs, "Array<[unknown, unknown]>"),
        (TypeVar("Bound", bound=str), "string"),
        (TypeVar("Either", str, bool), "string | boolean"),
    ],
    ids=str,
)
def test_the_type_of_a_result(hint, expected):
    assert Translator({}).type_of(hint, is_input=False) == expected


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_of_pydantics_types_has_a_type_as_an_input():
    hints = {
        name: getattr(module, name)
        for module in (pydantic.types, pydantic.networks)
        for name in module.__all__
        if name[0].isupper() and name not in WITHOUT_A_TYPE
    }
    unknown = [
        name for name, hint in hints.items() if Translator({}).type_of(hint, is_input=True) == "unknown"
    ]

    assert unknown == []


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (Box[int], ["Box = { item: number; };"]),
        (Box, ["Box = { item: unknown; };"]),
        (
            tuple[Box[int], Box[str], Box[pydantic.PositiveInt]],
            ["Box = { item: number; };", "Box_ = { item: string; };"],
        ),
        (Box[Box[AwareDatetime]], ["Box = { item: Date; };", "Box_ = { item: Box; };"]),
        (Labelled[str, int], ["Labelled = { item: Array<number>; label: string; };"]),
        (Flags, ["Flags = { item: Array<boolean>; label: string; };"]),
        (Book[int], ["Book = { pages: Array<Pageint>; };", "Pageint = { items: Array<number>; };"]),
        (WideRow[str], ["WideRow = { cell?: boolean | null; other: string; };"]),
        (Point[float], ["Point = { x: number; };"]),
        (Private[str], ["Private = { _value: string; };"]),
        (Event, ["Event = { at: Date; body: Array<boolean>; };"]),
    ],
    ids=str,
)
def test_the_fields_of_a_result(hint, expected):
    assert declarations(hint) == expected


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (Box[int], "BoxInput = { item: number | bigint; };"),
        (Seeded[str], "SeededInput = { seed: string; } | Seeded;"),
        (Private[str], "PrivateInput = { value: string; } | Private;"),
        (Renamed, "RenamedInput = { userId: string; } | Renamed;"),
        (Event, "EventInput = { at: Date; body: string; };"),
    ],
    ids=str,
)
def test_the_fields_of_an_input(hint, expected):
    assert declarations(hint, is_input=True)[0] == expected


def test_a_record_whose_arguments_grow_without_end_has_few_declarations():
    app = tq.App()

    @app.external
    def store(value: Nest[int]): ...

    assert render(app, print).count("export type") < 20


def test_an_alias_is_unknown_where_it_refers_to_itself():
    names = {}
    exec("type Tree[T] = T | list[Tree[T]]", names)  # noqa: S102

    assert Translator({}).type_of(names["Tree"][str], is_input=False) == "string | Array<unknown>"


def test_a_postponed_annotation_may_name_a_type_parameter():
    names = {"__name__": __name__}
    exec("class Crate[T]: item: 'list[T]'", names)  # noqa: S102

    assert declarations(dataclass(names["Crate"])[str]) == ["Crate = { item: Array<string>; };"]


@pytest.mark.parametrize("annotation", ["T", "'T'"])
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_an_inherited_field_of_a_typed_dict_keeps_its_own_type_parameter(annotation, header):
    names = {"__name__": __name__, "TypedDict": TypedDict}
    base = f"class Base[T](TypedDict): first: {annotation}"
    exec(f"{header}\n{base}\nclass Pair[T](Base[bool]): second: {annotation}", names)  # noqa: S102

    assert declarations(names["Pair"][str]) == ["Pair = { first: boolean; second: string; };"]


def test_the_subclass_of_a_class_with_a_converter_is_unknown():
    assert Translator({Box: object()}).type_of(Flags, is_input=False) == "unknown"


def test_a_key_may_name_the_field_of_a_generic_record():
    app = tq.App()

    @app.task(fair_by="{box.item}")
    def store(box: Box[str]): ...

    assert 'fairBy: "{box.item}"' in render(app, print)
