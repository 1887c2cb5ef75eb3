"""A file in which senders and workers note what they do, and the counts that follow from it."""

import json
import math
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

Kind = Literal["sending", "sent", "failed", "started", "held", "finished"]
"""A sender notes `sending`, then `sent` or `failed`. `held` follows the `started` of a long task."""


class Entry(NamedTuple):
    """One line. `at_s` is on the monotonic clock, which all processes share."""

    kind: Kind
    task: str
    process: str
    at_s: float


class Ledger:
    """The entries of one application in one trial. Any number of processes may append."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.stop_flag = directory / "stop-sending"
        self.release_flag = directory / "end-long-tasks"
        self._path = directory / "ledger.jsonl"
        self._path.touch()

    def note(self, kind: Kind, task: str, process: str) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(Entry(kind, task, process, time.monotonic())) + "\n")

    def read(self) -> list[Entry]:
        *lines, _being_written = self._path.read_text().split("\n")
        return [Entry(*json.loads(line)) for line in lines]


def tasks_with(kind: Kind, entries: Sequence[Entry]) -> set[str]:
    return {entry.task for entry in entries if entry.kind == kind}


def unfinished_tasks(entries: Sequence[Entry]) -> set[str]:
    """Return the tasks that the broker has accepted and no worker has finished."""
    return tasks_with("sent", entries) - tasks_with("finished", entries)


def processes_with(kind: Kind, entries: Sequence[Entry], since_s: float) -> set[str]:
    """Return the processes that noted `kind` for a task whose send began after `since_s`."""
    new = tasks_with("sending", [entry for entry in entries if entry.at_s >= since_s])
    return {entry.process for entry in entries if entry.kind == kind and entry.task in new}


def longest_pause_s(entries: Sequence[Entry], since_s: float) -> float:
    """Return the longest time from the start of a send until its sender next had a task accepted.

    A failed send does not end a pause. One that ended before `since_s` is ignored, and one that never ended
    is infinite.
    """
    waiting_since: dict[str, float] = {}
    longest_s = 0.0
    for entry in entries:
        if entry.kind == "sending":
            waiting_since.setdefault(entry.process, entry.at_s)
        elif entry.kind == "sent":
            pause_s = entry.at_s - waiting_since.pop(entry.process)
            if entry.at_s >= since_s:
                longest_s = max(longest_s, pause_s)
    return math.inf if waiting_since else longest_s


def summarize(entries: Sequence[Entry], fault_s: float) -> dict[str, float]:
    """Return the figures of a trial whose fault began at `fault_s`."""
    starts = Counter(entry.task for entry in entries if entry.kind == "started")
    repeated = {task for task, count in starts.items() if count > 1}
    long_tasks = tasks_with("held", entries)
    return {
        "pause_s": longest_pause_s(entries, fault_s),
        "sends": len(tasks_with("sending", entries)),
        "failed": len(tasks_with("failed", entries)),
        "accepted": len(tasks_with("sent", entries)),
        "lost": len(unfinished_tasks(entries)),
        "long": len(long_tasks),
        "long_repeated": len(repeated & long_tasks),
        "short": len(starts.keys() - long_tasks),
        "short_repeated": len(repeated - long_tasks),
    }
