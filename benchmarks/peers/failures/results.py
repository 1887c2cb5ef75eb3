"""The raw figures of a run, saved after each trial so that an interrupted run can go on."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any


class Results:
    """A file with one JSON line for each system in each trial, and one for each trial that broke down."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch()

    def add(self, event: str, system: str, figures: Mapping[str, float]) -> None:
        self._append({"event": event, "system": system, "figures": figures})

    def add_error(self, event: str, cluster: str, error: str) -> None:
        self._append({"event": event, "cluster": cluster, "error": error})

    def rounds(self, event: str, system: str) -> list[dict[str, float]]:
        return [
            line["figures"] for line in self._read() if (line["event"], line.get("system")) == (event, system)
        ]

    def broken_trials(self) -> list[str]:
        return [f"{line['event']} on {line['cluster']}" for line in self._read() if "error" in line]

    def _read(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._path.read_text().splitlines()]

    def _append(self, line: Mapping[str, object]) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
