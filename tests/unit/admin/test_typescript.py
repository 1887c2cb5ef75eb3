"""`tq-admin typescript`. tests/conformance compiles and runs its output."""

import sys
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID

import pytest
import typing_extensions
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr

import tq
from tests.support.admin import Admin
from tq.admin.typescript.annotations import Translator
from tq.admin.typescript.module import render

SOURCE = '''
import tq
print("importing")
app = tq.App()

@app.task(queue={queue!r})
def greet(name: str) -> str:
    """Ends */ early."""
'''


class Colour(Enum):
    RED, BLUE = "red", 2


@dataclass
class Tree:
    name: str
    children: list[Tree] = field(default_factory=list)


class Model(BaseModel):
    user_id: int = Field(alias="user-id")
    note: str = ""


class Line(BaseModel):
    price: int
    quantity: int = 1


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


@dataclass
class Total:
    net: float
    gross: float = field(init=False)


class Row(TypedDict):
    a: str
    b: NotRequired[str]


class BackportedRow(typing_extensions.TypedDict):
    a: str


class Names(RootModel[list[str]]): ...


class Pair(NamedTuple):
    left: bool


def generated(function, **options):
    app, skipped = tq.App(), []
    app.task(name="t", **options)(function)
    return " ".join(render(app, skipped.append).split()), skipped


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (Any, "unknown"),
        (Annotated[NewType("Id", int), "note"] | None, "number | null"),
        (str | tq.Snooze, "string"),
        (list[str | tq.TaskFailed], 'Array<string | import("tq-sdk").TaskFailed>'),
        (Literal['a"b', 1, True], '"a\\"b" | 1 | true'),
        (Colour, '"red" | 2'),
        (
            tuple[UUID, date, timedelta, datetime, bytes],
            "[string, string, number, Date | string, Uint8Array]",
        ),
        (tuple[float, ...], "Array<number>"),
        (frozenset[str], "Set<string>"),
        (dict, "Record<string, unknown>"),
        (dict[UUID, list], "Record<string, Array<unknown>>"),
        (dict[int, str], "Map<number, string> | Record<string, never>"),
        (tuple[HttpUrl, SecretStr], "[string, string]"),
        (range, "unknown"),
    ],
)
def test_the_type_of_a_result(hint, expected):
    assert Translator({}).type_of(hint, is_input=False) == expected


@pytest.mark.parametrize(
    ("cls", "is_input", "expected"),
    [
        (Tree, False, "Tree = { name: string; children: Array<Tree>; }"),
        (Tree, True, "TreeInput = { name: string; children?: Array<TreeInput>; }"),
        (Model, False, "Model = { user_id: number; note: string; }"),
        (Model, True, 'ModelInput = { "user-id": number | bigint; note?: string; } | Model'),
        (Cat, True, 'CatInput = { kind: "cat"; }'),
        (Total, False, "Total = { net: number; gross: number; }"),
        (Total, True, "TotalInput = { net: number; } | Total"),
        (Row, False, "Row = { a: string; b?: string; }"),
        (BackportedRow, False, "BackportedRow = { a: string; }"),
        (Names, False, "Names = { root: Array<string>; }"),
        (Names, True, "NamesInput = Array<string>"),
        (Pair, False, "Pair = { left: boolean; }"),
    ],
)
def test_a_record_gets_a_type_for_each_direction(cls, is_input, expected):
    translator = Translator({})

    name = translator.type_of(cls, is_input=is_input)

    assert " ".join(translator.interfaces[name].split()) == f"export type {expected};"


@pytest.mark.parametrize(
    "template", ["{price}", "{name!r}", "{name:>5}", "{tree}", "{tree.size}", "{maybe}", "{name.upper}"]
)
def test_a_key_that_typescript_would_format_differently_is_refused(template):
    def function(price: float, name: str, tree: Tree, maybe: str | None): ...

    with pytest.raises(tq.BadRequest, match="task 't': TypeScript cannot format the template"):
        generated(function, fair_by=template)


@pytest.mark.parametrize(
    ("function", "is_optional"), [(lambda a: None, False), (lambda a=1: None, True), (lambda *a: None, True)]
)
def test_the_sdk_is_told_whether_a_call_needs_its_first_argument(function, is_optional):
    assert ("isFirstOptional: true" in generated(function)[0]) == is_optional


def test_keywords_of_any_name_are_allowed_and_positional_parameters_are_reported():
    assert "{ a?: unknown; } & Record<string, unknown>" in generated(lambda a=1, **others: None)[0]
    assert generated(lambda a, /: None)[1] == [
        "t is left out, because its parameters cannot be given by keyword"
    ]


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (list[Model] | None, "Array<Model> | null"),
        (Names, "Names"),
        (Line, "Line"),
        (Tree, "Tree"),
        (dict[str, list[Line]], "Record<string, Array<Line>>"),
        (set[str], "Set<string>"),
        (Row, "RowInput"),
        (int, "number | bigint"),
    ],
)
def test_an_external_task_takes_values_in_the_form_that_python_sends(hint, expected):
    """Nothing converts them, or fills in the default of a field."""
    app = tq.App()

    @app.external
    def store(value: hint): ...

    assert f"{{ value: {expected}; }}" in " ".join(render(app, print).split())


def test_an_app_that_encrypts_is_refused():
    app = tq.App(encryption=tq.Encryption(keys={"k1": bytes(range(32))}))

    with pytest.raises(tq.BadRequest, match="encrypts"):
        render(app, print)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_check_passes_however_the_file_was_saved_until_the_app_changes(tmp_path, monkeypatch, encoding):
    def run(queue, *options):
        (tmp_path / f"shop_{queue}.py").write_text(SOURCE.format(queue=queue))
        sys.path_importer_cache.clear()
        return Admin().run("typescript", f"shop_{queue}:app", *options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    text = run("a").out
    (tmp_path / "tasks.ts").write_text(text, encoding, newline="\r\n")

    assert text.startswith("// Generated")
    assert "/** Ends * / early. */" in text
    assert run("a", "--check", "tasks.ts").exit_code == 0
    assert "tasks.ts is out of date" in run("b", "--check", "tasks.ts").errors
    assert "cannot read missing.ts" in run("a", "--check", "missing.ts").errors
