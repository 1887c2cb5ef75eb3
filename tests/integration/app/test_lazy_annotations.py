"""Annotations that cannot be evaluated break nothing. `make test-pythons` runs these tests."""

import json
import sys
from importlib import import_module

import pytest

from tests.support.logged import logged
from tq import BadRequest
from tq.admin.typescript.module import render
from tq.app.hints import warn_once
from tq.app.loading import load_app
from tq.integrations.once import standing_for
from tq.integrations.rustq.annotations import AnnotationDecoder

PROGRAM = """
import functools, xml
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypedDict

import tq

if TYPE_CHECKING:
    from collections.abc import Sequence
    from tq import App

type Ids = Sequence[int]
type Nested = list[Ids] | Nested
type Many[T] = Sequence[T]
type InSubmodule = xml.unimported.Ids
type OnlyInStubs = int[str]
type Page[T: Unimported] = list[T]
type Points = Page[Point]
type Item = Later
def variables[Bound: Sequence, Constrained: (Sequence, str), Default = Sequence](): ...
Bound, Constrained, Default = variables.__type_params__

app = tq.App()

@dataclass
class Point:
    x: int

@dataclass
class Record:
    ids: HINT
    point: Point

@dataclass
class Box[T: Sequence]:
    ids: T
    point: Point

class Row(NamedTuple):
    ids: HINT
    point: Point

class Fields(TypedDict):
    ids: HINT
    point: Point

type Aliased = Record

class Callable:
    def __call__(self, ids: HINT, point: Point) -> HINT:
        return Record(ids, point)

def decorated(function):
    @functools.wraps(function)
    def wrapper(*args: HINT, **kwargs: HINT) -> HINT:
        return function(*args, **kwargs)
    return wrapper

def build(ids: HINT, point: Point) -> HINT:
    return Record(ids, point)

FUNCTIONS = [build, decorated(build), functools.partial(build), Callable(), Callable().__call__, Record]

@app.before_send
def tag(task_type: str, metadata: HINT) -> None:
    metadata["tag"] = "set"

@app.middleware
def around(call: HINT, ctx: HINT) -> HINT:
    return call()

@app.resource
def pool() -> HINT:
    yield 1

@app.task(unique="{point.x}")
@decorated
def steps(ids: HINT, point: Point) -> HINT:
    ctx = tq.current()
    records = [ctx.step("build", function, ids, point) for function in FUNCTIONS]
    ctx.sleep("replay", 1)
    return records

@app.batch(size=1)
def batch(items: list[HINT]) -> list[HINT]:
    return items

@app.batch(size=1)
def early(items: list[Item]) -> list[int]:
    return [each.x for each in items]

class Later(Point): ...

@app.task
def records(ids: HINT, points: Points, record: Record, fields: Fields, box: Box, row: Row, aliased: Aliased):
    assert points == [record.point] == [fields["point"]] == [box.point] == [Point(1)]
    return [ids, record.ids, fields["ids"], box.ids]

@app.task
def either(row: Row | Ids):
    return row.point

def job(record: Record) -> HINT: ...

def create(ids: HINT = ()) -> App:
    return app
"""
MISSING = ("Sequence[int]", "Ids", "Nested", "Many[int]", "Ids | None", "xml.unimported.Ids", "InSubmodule")
HINTS = (*MISSING, "Bound", "Constrained", "Default", "int[str]", "OnlyInStubs")
RECORD = {"ids": ["1"], "point": {"x": 1}}


@pytest.fixture(params=HINTS)
def lazy(request, tmp_path, monkeypatch):
    (tmp_path / "lazy_shop.py").write_text(PROGRAM.replace("HINT", request.param))
    monkeypatch.syspath_prepend(tmp_path)
    warn_once.cache_clear()
    yield import_module("lazy_shop")
    del sys.modules["lazy_shop"]


def decode(task, document):
    return task.definition.decode_arguments(json.dumps(document).encode(), {})


def test_a_factory_is_called_and_suggested(lazy):
    assert load_app("lazy_shop:create") is load_app("lazy_shop:create([1])") is lazy.app
    with pytest.raises(BadRequest, match="did you mean lazy_shop:create or"):
        load_app("lazy_shop:make")


def test_a_hook_with_the_wrong_parameters_is_refused(lazy):
    with pytest.raises(BadRequest, match="must take"):
        lazy.app.before_send(lazy.job)


def test_tasks_and_steps_take_and_return_records(tq_app, lazy):
    lazy.FUNCTIONS.append(standing_for(lazy.build, lambda *args: lazy.build(*args)))
    point = lazy.Point(1)
    expected = [lazy.Record([1], point)] * len(lazy.FUNCTIONS)

    handle = lazy.steps.send([1], point)

    assert tq_app.finish(handle) == lazy.app.handle(handle.id).result() == expected
    assert handle.info().metadata["tag"] == "set"
    assert tq_app.finish(lazy.batch.send(point)) == point
    assert tq_app.finish(lazy.either.send(lazy.Row([1], point))) == point


def test_json_is_converted_where_the_annotation_can_be_evaluated(lazy):
    document = [["1"], [{"x": 1}], RECORD, RECORD, RECORD, [["1"], {"x": 1}], RECORD]

    args, _ = decode(lazy.records, document)

    assert lazy.records(*args) == [["1"]] * 4
    assert args[-2:] == [lazy.Row(["1"], lazy.Point(1)), lazy.Record(["1"], lazy.Point(1))]
    assert decode(lazy.early, {"x": 1}) == ([lazy.Later(1)], {})


@pytest.mark.parametrize("lazy", MISSING, indirect=True)
def test_a_warning_names_what_is_missing(lazy):
    with logged() as log:
        decode(lazy.steps, RECORD)

    assert "steps: the annotation of 'ids' is ignored, because" in log.text


def test_a_rustq_handler_gets_its_record(lazy):
    assert AnnotationDecoder(lazy.job)(RECORD) == lazy.Record(["1"], lazy.Point(1))


def test_typescript_declares_them_unknown(lazy):
    declarations = " ".join(render(lazy.app, lambda _: None).split())

    assert "ids: unknown; points: Array<PointInput>;" in declarations
    assert "BoxInput = { ids: unknown; point: PointInput; }" in declarations
