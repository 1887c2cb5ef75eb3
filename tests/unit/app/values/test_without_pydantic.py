"""JSON calls on an installation without pydantic."""

import json
import subprocess
import sys
from collections.abc import Sequence
from datetime import date
from typing import Annotated, Any, Literal

import pytest

from tq import BadRequest
from tq.app.values.without_pydantic import NeedsPydantic, convert_plain

WITHOUT_PYDANTIC = """
import sys
sys.modules["pydantic"] = None
import datetime, tq

app = tq.App()

@app.task
def plain(ids: list[int], share: float = 0): ...

@app.task
def dated(on: datetime.date): ...

print(plain.definition.decode_arguments(b'{"ids": [1], "share": 1}'))
try:
    dated.definition.decode_arguments(b'{"on": "2026-01-02"}')
except tq.BadRequest as error:
    print(error)
"""


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Any, {"a": [1]}, {"a": [1]}),
        (None, None, None),
        (float, 1, 1.0),
        (float | int, 1, 1),
        (Annotated[str, "note"] | None, "a", "a"),
        (Literal["a", "b"], "b", "b"),
        (Sequence[dict[str, float]], [{"a": 1}], [{"a": 1.0}]),
        (list, [1, "a"], [1, "a"]),
        (date | None, None, None),
    ],
)
def test_plain_data_passes(hint, value, expected):
    assert json.dumps(convert_plain("x", hint, value)) == json.dumps(expected)


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (bytes, "é", "é".encode()),
        (bytes, {"base64": "AAE="}, b"\0\1"),
        (set[int], {1}, {1}),
        (date, date.min, date.min),
    ],
)
def test_bytes_and_values_that_have_their_type_pass(hint, value, expected):
    assert convert_plain("x", hint, value) == expected


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (int, True, "x: expected int, not bool"),
        (list[int], [1, "2"], "x.1: expected int, not str"),
        (int | None, "1", "x: expected int | None, not str"),
        (Literal["a"], "b", "x: expected Literal"),
        (bytes, {"base64": "?"}, "invalid argument x: "),
    ],
)
def test_a_wrong_value_is_named(hint, value, text):
    with pytest.raises(BadRequest) as caught:
        convert_plain("x", hint, value)

    assert text in caught.value.text


@pytest.mark.parametrize(("hint", "value"), [(date | None, "2026-01-02"), (set[int], [1])])
def test_a_conversion_to_a_class_names_the_package(hint, value):
    with pytest.raises(NeedsPydantic, match="pip install pydantic"):
        convert_plain("x", hint, value)


def test_a_tuple_is_converted_and_its_length_is_checked():
    assert convert_plain("x", tuple[int, tuple[str, ...]], [1, ["a", "b"]]) == (1, ("a", "b"))
    with pytest.raises(BadRequest, match="expected 2 items, not 1"):
        convert_plain("x", tuple[int, int], [1])


def test_a_json_call_needs_pydantic_only_for_a_class():
    assert subprocess.check_output([sys.executable, "-c", WITHOUT_PYDANTIC], text=True).splitlines() == [
        "([], {'ids': [1], 'share': 1.0})",
        "converting on to datetime.date needs pydantic; pip install pydantic",
    ]
