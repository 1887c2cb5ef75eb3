"""Interprets the arguments of `ctx.progress`, which may be anything."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from tq.limits import PROGRESS_CHARS_MAX

EXPECTED_FORM = 'write ctx.progress(done / total, "text"), with a fraction from 0.0 to 1.0'
ROUNDING = 0.001
"""A sum of fractions may be this far out of range."""


class Report(NamedTuple):
    """permille: None if there is no usable fraction. problem: names no value, so that it is logged once."""

    permille: int | None
    text: str
    problem: str = ""


def read_progress(fraction: object, text: object) -> Report:
    """Also accept `(done, total)`, and a text in place of the fraction."""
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
    """Lone surrogates would make the heartbeat impossible to encode."""
    try:
        text = "" if value is None else value if isinstance(value, str) else str(value)
    except Exception:  # noqa: BLE001  any __str__
        return ""
    return text[:PROGRESS_CHARS_MAX].encode("utf-8", "replace").decode()
