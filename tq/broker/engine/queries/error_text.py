"""Shortens errors for display. A text that is cut always ends in an ellipsis."""

from bisect import bisect_right

from tq.broker.machine.handlers.settle import error_summary

LINE_CHARS_MAX = 500
EXCERPT_CHARS_BEFORE, EXCERPT_CHARS_AFTER = 30, 90


def shorten(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"


def summary_line(text: str) -> str:
    """Return an error's first line, or a bare traceback's last line, shortened."""
    lines = text.strip().splitlines() or [""]
    return shorten(lines[-1 if lines[0].startswith("Traceback") else 0], LINE_CHARS_MAX)


def excerpt(text: str, folded: str) -> str:
    """Return the first occurrence of `folded`, which `text.casefold()` contains, with some of its line."""
    all_folded = text.casefold()
    at = all_folded.index(folded)
    if len(all_folded) != len(text):  # some letters fold to several
        at = bisect_right(range(len(text)), at, key=lambda end: len(text[:end].casefold())) - 1
    line_start = text.rfind("\n", 0, at) + 1
    start = max(line_start, at - EXCERPT_CHARS_BEFORE)
    length = at - start + len(folded) + EXCERPT_CHARS_AFTER
    line = shorten(text[start : start + length + 1].partition("\n")[0], length).strip()
    return line if start == line_start else f"…{line}"


def complete_reason(reason: str, error: str) -> str:
    """Replace the truncated error that a stored reason quotes with the error's whole summary line."""
    if not error:
        return reason
    quoted, line = error_summary(error), summary_line(error)
    return reason.replace(quoted, line, 1) if len(line) > len(quoted) and line not in reason else reason
