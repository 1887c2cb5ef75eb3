"""Divides programs among workers, by executor and concurrency. Those that would disturb others are apart."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from tests.differential.programs import Program

DIRECTORY_VARIABLE = "DIFFERENTIAL_DIRECTORY"
"""Tells a worker or a client where its deployment's files are. The directory's name is the queue's."""
SLOTS = {"thread": 16, "async": 16, "process": 4}
GROWN_SLOTS = 32
"""Under `--concurrency auto`, which begins with four, the first calls wait until this many are running."""


@dataclass(frozen=True)
class Deployment:
    """One worker, one client, and the programs that they run."""

    name: str
    programs: list[Program]

    @property
    def is_killed(self) -> bool:
        return self.programs[0].loses_worker

    @property
    def is_growing(self) -> bool:
        return self.programs[0].concurrency == "auto" and self.programs[0].executor != "process"

    @property
    def programs_at_once(self) -> int:
        """How many the client keeps running. With a slot for each, no batch goes back to its queue."""
        if self.is_killed or self.is_growing:
            return len(self.programs)
        return 1 if self.programs[0].has_many_commands else SLOTS[self.programs[0].executor]

    @property
    def rounds(self) -> list[list[Program]]:
        """The programs that may run together. Those whose batches can take several slots go last."""
        if self.is_growing:
            return [self.programs]
        wide = [each for each in self.programs if each.shape == "batch that returns errors"]
        return [[each for each in self.programs if each not in wide], wide]

    @property
    def concurrency(self) -> str:
        return "auto" if self.programs[0].concurrency == "auto" else str(self.programs_at_once)

    @property
    def gated_calls(self) -> int:
        return min(GROWN_SLOTS, len(self.programs)) if self.is_growing else 0


def divide(programs: list[Program]) -> list[Deployment]:
    groups = defaultdict(list)
    for program in programs:
        purpose = program.concurrency
        if program.loses_worker:
            purpose = "killed"
        elif program.has_many_commands:
            purpose = "many-commands"
        groups[f"{purpose}-{program.executor}"].append(program)
    return [Deployment(name, members) for name, members in groups.items()]
