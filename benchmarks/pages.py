"""Formats figures for the manual, and replaces the generated part of a page."""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

END = "<!-- End of the generated part. -->"


def rounded(value: float) -> str:
    """Two significant digits: rounds differ by more than a third one could show."""
    kept = float(f"{value:.2g}")
    return f"{kept:,.0f}" if kept >= 10 else f"{kept:#.2g}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]], *, align: str = "---") -> str:
    """A Markdown table. `align` applies to every column but the first."""
    rule = ["---", *[align] * (len(header) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, rule, *rows))


def hardware() -> str:
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else 'unknown'})"


def replace_generated(page: str, begin: str, text: str) -> str:
    """Replace what lies between `begin` and END. Raises ValueError if the page lacks them."""
    before, _, rest = page.partition(begin)
    _, end, after = rest.partition(END)
    if not end:
        raise ValueError(f"the page must contain {begin} and then {END}")
    return f"{before}{begin}\n\n{text}\n\n{END}{after}"
