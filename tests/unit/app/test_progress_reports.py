"""The arguments of `ctx.progress`."""

from decimal import Decimal
from pathlib import PurePosixPath

import numpy
import pytest

from tq.app.progress_reports import read_progress
from tq.model.limits import PROGRESS_CHARS_MAX


class Hostile:
    def __float__(self):
        raise RuntimeError

    __str__ = __float__


@pytest.mark.parametrize(
    ("fraction", "text", "expected"),
    [
        (0.5, None, (500, "")),
        (3, 10, (300, "")),
        (0, 10, (0, "")),
        (numpy.int64(10), 10.0, (1000, "")),
        (0.5, 7, (500, "7")),
        (0.5, "7", (500, "7")),
        (Decimal("0.25"), PurePosixPath("a/b"), (250, "a/b")),
        (sum([0.1] * 10) + 1e-9, "", (1000, "")),
        (None, "loading", (None, "loading")),
        (0.5, Hostile(), (500, "")),
        (0.5, "\ud800" * 2 * PROGRESS_CHARS_MAX, (500, "?" * PROGRESS_CHARS_MAX)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_clear_report_is_used_without_a_warning(fraction, text, expected):
    assert read_progress(fraction, text) == (*expected, "")


@pytest.mark.parametrize(
    ("fraction", "text", "expected"),
    [
        (42, "", (1000, "")),
        (-1, "", (0, "")),
        (1e308, 1e-308, (1000, "")),
        (11, 10, (1000, "")),
        (3, 0, (None, "")),
        ("loading", "", (None, "loading")),
        ("loading", 0.5, (None, "loading")),
        ({"done": 3}, "", (None, "")),
        (float("nan"), "kept", (None, "kept")),
        (float("inf"), "", (None, "")),
        (10**400, "", (None, "")),
        (Hostile(), Hostile(), (None, "")),
    ],
    ids=lambda value: type(value).__name__,
)
def test_mistaken_report_has_a_problem(fraction, text, expected):
    *used, problem = read_progress(fraction, text)

    assert tuple(used) == expected
    assert problem
