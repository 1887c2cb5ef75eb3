"""Interprets the arguments of `ctx.progress`, which may be anything."""

import math
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, NamedTuple

from tq.model.limits import PROGRESS_CHARS_MAX

EXPECTED_FORM = 'write ctx.progress(done / total, "text"), with a fraction from 0.0 to 1.0'
ROUNDING = 0.001
"""How far outside 0 to 1 a progress fraction may be through rounding, and still be accepted."""


class Report(NamedTuple):
    """The progress that one call of `ctx.progress` reports.

    permille: None if there is no usable fraction. problem: names no value, so that it is logged once.
    """

    permille: int | None
    text: str
    problem: str = ""


def with_doubled_arguments[**P](method: Callable[P, None]) -> Callable[P, None]:
    """Wrap `ctx.progress` to accept a keyword whose position is taken, as in `progress(3, 10,
    text="rows")`.
    """

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        if len(args) > 1 and "fraction" in kwargs:
            kwargs["second_fraction"] = kwargs.pop("fraction")
        text = [kwargs.pop("text")] if len(args) > 2 and "text" in kwargs else []
        method(*args, *text, **kwargs)  # type: ignore[arg-type]

    return call


def read_progress(fraction: object, text: object, extra: Sequence[object] = ()) -> Report:
    """Read a fraction and a text.

    Also accept `(done, total)`, with or without a text, and a text in place of the fraction.
    """
    report = _read_pair(fraction, text)
    if len(extra) == 1 and isinstance(extra[0], str) and not report.text:
        return report._replace(text=_sendable(extra[0]))
    return report._replace(problem=report.problem or "other arguments") if extra else report


def _read_pair(fraction: object, text: object) -> Report:
    if isinstance(fraction, str):
        return Report(None, _sendable(text or fraction if isinstance(text, str) else fraction), "no fraction")
    if fraction is None:
        return Report(None, _sendable(text))
    if (number := _finite(fraction)) is None:
        return Report(None, _sendable(text), "a fraction that is not a finite number")
    if (total := _finite(text)) is not None and not 0 < number < 1:
        if total <= 0:
            return Report(None, "", "a total that is not positive")
        number, text = number / total, ""
    problem = "" if -ROUNDING <= number <= 1 + ROUNDING else "a fraction that is out of range"
    return Report(round(min(1.0, max(0.0, number)) * 1000), _sendable(text), problem)


def _finite(value: Any) -> float | None:
    if isinstance(value, str | bytes):
        return None
    try:
        number = float(value)
    except Exception:  # noqa: BLE001  any __float__
        return None
    return number if math.isfinite(number) else None


def _sendable(value: object) -> str:
    """Return text without lone surrogates, which would make the heartbeat impossible to encode."""
    try:
        text = "" if value is None else value if isinstance(value, str) else str(value)
    except Exception:  # noqa: BLE001  any __str__
        return ""
    return text[:PROGRESS_CHARS_MAX].encode("utf-8", "replace").decode()
