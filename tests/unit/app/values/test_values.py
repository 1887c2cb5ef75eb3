"""Typed values survive serialization, and JSON is converted to the annotated types."""

import json
import sys
from collections import OrderedDict
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID

import msgpack
import numpy
import pydantic
import pytest

from tests.unit.app import shop
from tq import App, BadRequest
from tq.app.values.serialization import pack_result, unpack_result
from tq.errors import TaskFailed
from tq.model.payloads import Tag, readable_payload
from tq.workflows.values import failure_value

ECHO = shop.ECHO["thread"]


def received(task: Any, value: object) -> Any:
    return task.definition.decode_arguments(task.prepare(value).task.payload)[0][0]


def task_taking(hint: object) -> Any:
    def function(value): ...

    function.__annotations__ = {"value": hint}
    app = App()
    app.register_type(shop.Money, lambda money: money.cents, shop.Money)
    return app.task(function)


def tagged(name: str, contents: object) -> object:
    return unpack_result(
        msgpack.packb([msgpack.ExtType(Tag.OBJECT, name.encode()), contents]), ECHO.definition.types
    )


@pytest.mark.parametrize("value", shop.VALUES, ids=lambda value: type(value).__name__)
def test_value_round_trips_and_is_displayable(value: object) -> None:
    copy = received(ECHO, value)
    shown = readable_payload(ECHO.prepare(value).task.payload)

    assert (copy, type(copy), repr(copy)) == (value, type(value), repr(value))
    assert shown.format == "call" and "secret" not in json.dumps(shown.value, allow_nan=False)


def test_records_keep_derived_attributes_and_unset_fields() -> None:
    assert received(ECHO, shop.Invoice(1)).label == "total 2"
    assert received(ECHO, shop.Order(orderId=shop.ID)).model_fields_set == {"order_id"}


def test_plain_values_are_plain_msgpack() -> None:
    value = [1, (2.0, None), {(1, 2): b"x"}, OrderedDict(a="b"), shop.Point(1, 2), bytearray(b"y"), 2**64 - 1]

    assert pack_result(value) == msgpack.packb(value)


def test_numpy_scalars_become_python_values() -> None:
    values = [
        numpy.int64(1),
        numpy.True_,
        numpy.float32(0.5),
        numpy.float64(2),
        numpy.str_("a"),
        numpy.datetime64("2030-01-02"),
    ]

    assert repr(received(ECHO, values)) == repr([1, True, 0.5, 2.0, "a", date(2030, 1, 2)])
    with pytest.raises(BadRequest, match=r"argument 1 \(numpy.datetime64\)"):
        ECHO.prepare(numpy.datetime64(1, "ns"))


def test_annotation_covers_field_types_and_subclasses() -> None:
    value = [shop.RushOrder(orderId=shop.ID, window=(1, 2))]

    assert repr(received(task_taking(list[shop.Order] | None), value)) == repr(value)


def test_unnamed_class_is_rejected_until_registered() -> None:
    app = App()
    task = app.task(lambda value: value)

    with pytest.raises(BadRequest, match=r"argument 1\[0\] \(.*shop.Invoice\).*annotations"):
        task.prepare([shop.Invoice(1)])
    app.register_type(shop.Invoice)
    assert received(task, shop.Invoice(1)) == shop.Invoice(1)


def test_unnamed_string_enum_is_sent_as_a_string_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert type(received(task_taking("NotImported"), shop.Plan.FREE)) is str
    assert "Plan is sent as a plain str" in caplog.text


@pytest.mark.parametrize("name", ["this:Zen", "tq.app.tasks.options:Retry"])
def test_payload_cannot_select_another_class(name: str) -> None:
    with pytest.raises(BadRequest, match="unknown class"):
        tagged(name, {})
    assert "this" not in sys.modules


def test_queued_record_survives_a_move_and_new_optional_fields() -> None:
    assert tagged("old:Line", {"price": 1}) == shop.Line(1)
    assert tagged("old:Order", {"order_id": 1}).plan is shop.Plan.FREE
    for name in ("old:Line", "old:Order", "old:Parcel"):
        with pytest.raises(BadRequest, match="is missing"):
            tagged(name, {})


class Row(TypedDict):
    day: date


@pytest.mark.parametrize(
    ("hint", "document", "expected"),
    [
        (int, {"value": 1}, 1),
        (int, [1], 1),
        (int, 1, 1),
        (int, [[1], {}], 1),
        (int, {"args": [], "kwargs": {"value": 1}}, 1),
        (list[int], [1], [1]),
        (list[int], [1, 2], [1, 2]),
        (list[int], [[1]], [1]),
        (set[UUID], {"value": [str(shop.ID)]}, {shop.ID}),
        (shop.Plan, "free", shop.Plan.FREE),
        (shop.Order, {"orderId": str(shop.ID)}, shop.Order(orderId=shop.ID)),
        (
            shop.Invoice,
            {"total": 1, "lines": [{"price": "1.10"}]},
            shop.Invoice(1, [shop.Line(Decimal("1.10"))]),
        ),
        (
            list[shop.Parcel] | None,
            {"value": [{"day": "2030-01-02", "fee": 5}]},
            [shop.Parcel(date(2030, 1, 2), shop.Money(5))],
        ),
        (Row, {"day": "2030-01-02"}, {"day": date(2030, 1, 2)}),
    ],
)
def test_json_is_converted_to_the_annotation(hint: object, document: object, expected: object) -> None:
    args, kwargs = task_taking(hint).definition.decode_arguments(json.dumps(document).encode())

    assert repr([*args, *kwargs.values()]) == repr([expected])


@pytest.mark.parametrize(
    ("hint", "payload", "reason"),
    [
        (int, b'{"value": "x"}', "invalid argument value: .*integer"),
        (int, b'{"typo": 1}', "do not match"),
        (int, b"{", "JSON"),
        (Annotated[int, pydantic.Field(gt=0)], b"0", "greater than 0"),
        (shop.Order, b'{"value": {}}', "value.orderId"),
        (shop.Line, b'{"price": "x"}', "price"),
    ],
)
def test_invalid_json_names_the_problem(hint: object, payload: bytes, reason: str) -> None:
    with pytest.raises(BadRequest, match=reason):
        task_taking(hint).definition.decode_arguments(payload)


def test_a_failed_member_is_a_value_whatever_classes_the_task_names():
    failure = unpack_result(failure_value("id", "dead_letter", "KeyError: 7"))
    (copy,) = unpack_result(pack_result([failure]))

    for each in (failure, copy):
        assert (type(each), str(each)) == (TaskFailed, "task id is dead_letter: KeyError: 7")
        assert (each.task_id, each.status, each.error) == ("id", "dead_letter", "KeyError: 7")


def test_a_datetime_whose_text_is_no_date_gets_the_usual_advice():
    class NotATime(datetime):  # as in pandas
        def isoformat(self):
            return "NaT"

    with pytest.raises(BadRequest, match=r"NotATime\); convert it, or call app.register_type"):
        pack_result(NotATime(1, 1, 1))
