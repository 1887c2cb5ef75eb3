"""The order and the environment in which the comparisons run their trials."""

import os
import tempfile
from collections.abc import Iterator, Sequence

from benchmarks.harness import SCRATCH


def alternate[T](trials: Sequence[T], rounds: int) -> Iterator[tuple[str, T]]:
    """Yield each trial once per round, with a label such as "[2/5]".

    Every second round runs backwards, so that drift favours no system.
    """
    for number in range(rounds):
        for trial in reversed(trials) if number % 2 else trials:
            yield f"[{number + 1}/{rounds}]", trial


def prepare_environment() -> None:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    tempfile.tempdir = str(SCRATCH)  # every server must sync to the same disk, and /tmp may be in memory
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or every trial would compile its imports again
