"""Processes, resource measurements and result rows shared by the benchmarks.

Method: broker, client and workers are separate processes that share one machine. Every figure includes the
client's cost. Durability is strict, with data on the repository's disk. Each row states what it excludes.
"""

import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lab.processes import Process, broker_address, start_broker, start_worker

ROOT = Path(__file__).parents[1]
SCRATCH = ROOT / "build" / "bench"
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
DEPTH_MAX = 5_000_000
"""High enough that no benchmark reaches the queue depth limit."""


class Target(NamedTuple):
    """A measurement with its required (`must`) and desired (`aim`) values."""

    name: str
    unit: str
    must: float
    aim: float
    more_is_better: bool


class Row(NamedTuple):
    """One figure. how: sizes, warm-up, runs, and what the figure leaves out."""

    target: Target
    measured: float
    how: str

    @property
    def verdict(self) -> str:
        better = self.measured.__ge__ if self.target.more_is_better else self.measured.__le__
        return "aim" if better(self.target.aim) else "ok" if better(self.target.must) else "MISS"

    def markdown(self) -> str:
        unit = self.target.unit
        bound = "≥" if self.target.more_is_better else "≤"
        shown = [
            self.target.name,
            f"{bound} {_figure(self.target.must)} {unit}",
            f"{bound} {_figure(self.target.aim)} {unit}",
            f"{_figure(self.measured)} {unit}",
            self.verdict,
            self.how,
        ]
        return f"| {' | '.join(shown)} |"


HEADER = "| measure | must | aim | measured | verdict | how |\n|---|---|---|---|---|---|"


def _figure(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


class Lab:
    """One broker and its workers in a temporary directory."""

    def __init__(self, directory: Path, env: Mapping[str, str] | None = None) -> None:
        """env: for the broker."""
        self.directory = directory
        self._env = env
        self._started: list[Process] = []
        self.broker = self.start_broker()
        self.address = broker_address(self.broker)

    def start_broker(self, *, port: int = 0) -> Process:
        depth = ("--queue-depth-threshold", str(DEPTH_MAX))
        broker = start_broker(self.directory, *depth, port=port, env=self._env)
        self._started.append(broker)
        return broker

    def start_worker(
        self, *flags: str, concurrency: int, name: str = "worker", app: str = "benchmarks.handlers:app"
    ) -> Process:
        """One tq-worker that serves the App's async tasks."""
        worker = start_worker(
            self.directory,
            self.address,
            *(app, "--kind", "async", "--concurrency", str(concurrency), *flags),
            name=name,
            python_path=ROOT,
        )
        self._started.append(worker)
        return worker

    def close(self) -> None:
        for process in reversed(self._started):
            process.terminate()
        for process in reversed(self._started):
            process.stop()


@contextmanager
def lab(env: Mapping[str, str] | None = None) -> Iterator[Lab]:
    """A Lab that is stopped and removed when the block ends."""
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        opened = Lab(Path(directory), env)
        try:
            yield opened
        finally:
            opened.close()


class Memory(NamedTuple):
    """A process's memory in MB (10^6 bytes).

    `resident` is the RSS, `anonymous` its heap and stacks, and `file` its mapped files, counted in full even
    if shared.
    """

    resident: float
    anonymous: float
    file: float


def memory_of(process: Process) -> Memory:
    return Memory(*_megabytes(process, "VmRSS", "RssAnon", "RssFile"))


def peak_memory_of(process: Process) -> float:
    """The greatest RSS so far, in MB."""
    return _megabytes(process, "VmHWM")[0]


def _megabytes(process: Process, *names: str) -> list[float]:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    kilobytes = {
        name: value.split()[0] for name, _, value in (line.partition(":") for line in lines) if value.strip()
    }
    return [int(kilobytes[name]) * 1024 / 1e6 for name in names]


def cpu_seconds_of(process: Process) -> float:
    """User and system CPU time of all the process's threads, excluding children."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND


def percentile(values: Sequence[float], percent: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def median(values: Sequence[float]) -> float:
    return statistics.median(values)


def in_turns[T](cases: Sequence[T], rounds: int) -> Iterator[T]:
    """Yield each case once per round. Every other round is reversed, so that drift favours no case."""
    for number in range(rounds):
        yield from reversed(cases) if number % 2 else cases


async def paced(rate_per_second: int, total: int) -> AsyncIterator[int]:
    """Yield 0 to total - 1 at an even rate, catching up after delays."""
    start = time.perf_counter()
    for number in range(total):
        await until(start + number / rate_per_second)
        yield number


async def until(deadline: float) -> None:
    """Sleep until `time.perf_counter()` reaches `deadline`."""
    delay = deadline - time.perf_counter()
    if delay > 0:
        await asyncio.sleep(delay)
