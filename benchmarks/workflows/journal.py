"""A file outside the broker in which the fault campaign's tasks record every run of a step."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

RAN, SAVED = "ran", "saved"


class Run(NamedTuple):
    """One execution of a step or member, which returns it as text. Later ones of the same step sort higher.

    token: the lease's fencing token. It orders attempts even if a worker runs on after losing its lease.
    """

    workflow: int
    step: str
    token: int
    started_ns: int

    @classmethod
    def parse(cls, text: str) -> Run:
        workflow, step, token, started_ns = text.split()
        return cls(int(workflow), step, int(token), int(started_ns))

    def __str__(self) -> str:
        return " ".join(map(str, self))


class Journal:
    """Any number of processes can append. A line is one write, so it survives SIGKILL whole."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def append(self, event: str, run: str) -> None:
        """RAN: the run has started. SAVED: the broker has handed out its result."""
        with self.path.open("ab", buffering=0) as file:
            file.write(f"{event} {run}\n".encode())

    def count(self, event: str) -> int:
        return self.path.read_text().count(event)

    def read(self, event: str) -> list[Run]:
        lines = (line.partition(" ") for line in self.path.read_text().splitlines())
        return [Run.parse(run) for name, _, run in lines if name == event]


def find_repeats(ran: Iterable[Run], saved: Iterable[Run]) -> list[str]:
    """Describe each saved run that is not the last run of its step."""
    last = {(run.workflow, run.step): run for run in sorted(ran)}
    return [
        f"the saved run {run} is not the last, which is {latest}"
        for run in sorted(set(saved))
        if (latest := last.get((run.workflow, run.step))) != run
    ]
