"""Sets each node's wall clock and the duration of its syncs; nothing else on the machine is touched."""

import sys
from collections.abc import Sequence
from pathlib import Path

from tests.faults.cluster.stepped_broker import DELAY_AT, FILE_BYTES, NANOSECONDS, OFFSET_AT, VARIABLE
from tests.support.paths import ROOT

HUNG_SECONDS = 3600.0
CLOUD_SECONDS = 0.003
"""A typical network disk. A node waits for such syncs on a thread, and for faster ones on its event loop."""


class Clocks:
    def __init__(self, directory: Path, nodes: Sequence[str]) -> None:
        """directory: for one small file a node."""
        self._directory = directory
        for node in nodes:
            self._path(node).write_bytes(bytes(FILE_BYTES))

    @staticmethod
    def command(name: str) -> list[str]:
        """Start a broker that looks at its clock's file."""
        del name
        return [sys.executable, "-m", "tests.faults.cluster.stepped_broker"]

    def env(self, name: str) -> dict[str, str]:
        return {VARIABLE: str(self._path(name)), "PYTHONPATH": str(ROOT)}

    def step(self, name: str, seconds: float) -> None:
        """Offset a node's clock from the machine's. 0 restores it."""
        self._write(name, OFFSET_AT, seconds)

    def delay_syncs(self, name: str, seconds: float) -> None:
        """Add this much to each of a node's syncs, such as HUNG_SECONDS. 0 restores them."""
        self._write(name, DELAY_AT, seconds)

    def _write(self, name: str, at: int, seconds: float) -> None:
        with self._path(name).open("r+b") as file:
            file.seek(at)
            file.write(NANOSECONDS.pack(int(seconds * 1e9)))

    def _path(self, name: str) -> Path:
        return self._directory / f"{name}.clock"
