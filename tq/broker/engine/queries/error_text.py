"""Shortens errors for display. A text that is cut always ends in an ellipsis."""

from __future__ import annotations

from tq.broker.machine.handlers.settle import error_summary

LINE_CHARS_MAX = 500


def shorten(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"


def summary_line(text: str) -> str:
    """Return an error's first line, or a bare traceback's last line, shortened."""
    lines = text.strip().splitlines() or [""]
    return shorten(lines[-1 if lines[0].startswith("Traceback") else 0], LINE_CHARS_MAX)


def complete_reason(reason: str, error: str) -> str:
    """A stored reason quotes the start of `error` without marking the cut. Put in its summary line."""
    if not error:
        return reason
    quoted, line = error_summary(error), summary_line(error)
    return reason.replace(quoted, line, 1) if len(line) > len(quoted) and line not in reason else reason
