"""Annotations whose names are imported only under TYPE_CHECKING."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from tests.unit.app import shop as unannotated
from tq.app.hints import warn_once
from tq.errors import BadRequest

if TYPE_CHECKING:
    from collections.abc import Sequence
    from decimal import Decimal

    from tests.unit.app.shop import Line, Plan

ADVICE = "is not defined; import it at run time, not only under TYPE_CHECKING"


@dataclass
class Invoice:
    total: Decimal


@pytest.fixture
def hints(caplog):
    warn_once.cache_clear()
    return lambda: [record.getMessage() for record in caplog.records if record.name == "tq.app"]


def run_json(tq_app, app, name, payload):
    tq_app.serve(app)
    return tq_app.finish(app.handle(tq_app.client.submit_task(name, payload)))


def test_a_json_argument_arrives_unconverted_with_one_warning(tq_app, app, hints):
    @app.task(name="bill")
    def bill(amount: Decimal, count: int) -> Decimal:
        return type(amount).__name__

    for _ in range(2):
        assert run_json(tq_app, app, "bill", b'{"amount": "1.10", "count": 1}') == "str"

    assert hints() == [f"bill: the annotation of 'amount' is ignored, because 'Decimal' {ADVICE}"]


def test_a_field_of_a_record_is_named_too(tq_app, app, hints):
    @app.task(name="book")
    def book(invoice: Invoice) -> str:
        return invoice.total

    assert run_json(tq_app, app, "book", b'{"invoice": {"total": "1.10"}}') == "1.10"
    assert hints() == [f"Invoice: the annotation of 'total' is ignored, because 'Decimal' {ADVICE}"]


def test_a_task_runs_as_before_when_warnings_are_errors(tq_app, app):
    @app.task(name="total")
    def total(ids: Sequence[int]) -> int:
        return sum(ids)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert tq_app.finish(total.send([1, 2])) == run_json(tq_app, app, "total", b'{"ids": [1, 2]}') == 3


def test_a_refused_record_and_a_flattened_enum_name_the_import(tq_app, app, hints):
    @app.task(name="ship")
    def ship(plan: Plan, line: Line | None = None) -> None:
        pass

    ship.send(unannotated.Plan.FREE)
    with pytest.raises(BadRequest, match=f"ship: the annotation of 'line' .* 'Line' {ADVICE}"):
        ship.send("free", unannotated.Line(1))

    (hint,) = hints()
    assert hint.startswith("Plan is sent as a plain str; ")
    assert hint.endswith(f"ship: the annotation of 'plan' is ignored, because 'Plan' {ADVICE}")
