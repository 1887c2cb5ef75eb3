"""What a program has done, in a file that all of its processes append to."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Protocol


class Named(Protocol):
    """A program or a scenario."""

    @property
    def name(self) -> str: ...


class Journal:
    """directory: holds the journal, and the program's other files."""

    def __init__(self, root: Path, program: Named) -> None:
        self.directory = root / program.name
        self._path = self.directory / "journal"

    def create(self) -> None:
        self.directory.mkdir(parents=True)
        self._path.touch()

    def record(self, event: str, value: object) -> None:
        with self._path.open("ab", buffering=0) as file:  # one write, so lines never mix
            file.write(json.dumps([event, value]).encode() + b"\n")

    def read(self, event: str) -> list[Any]:
        """The values of an event, oldest first."""
        *lines, _unfinished = self._path.read_text().split("\n")
        return [value for name, value in map(json.loads, lines) if name == event]
