"""One soak from start to end: the load, the events of the schedule and the samples."""

import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.soak.actions import perform
from benchmarks.soak.growth import LATENCY, MEMORY, Sample
from benchmarks.soak.programs import NODE, SENDER, Programs
from benchmarks.soak.schedule import events_of, round_s_of
from benchmarks.soak.visitors import Visitors
from benchmarks.soak.visits import Visits
from lab.processes import ProcessFailed
from tq import TqError

SAMPLE_S = 3.0
LAST_RESULTS_S_MAX = 240.0
KINDS = ("plain", "durable", "streamed", "Celery", "to Node", "from Node", "burst")
"""A run must verify tasks of each of these kinds."""


@dataclass
class Record:
    """verified, visits: the counts of right results and of served connections, by kind."""

    samples: list[Sample] = field(default_factory=list)
    verified: Counter[str] = field(default_factory=Counter)
    visits: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)


def soak(directory: Path, run_s: float, rate: int) -> Record:
    record = Record()
    with closing(Programs(directory)) as programs:
        programs.start_servers()
        visitors = Visitors(Visits(programs.cluster), round_s_of(run_s) / 3)
        programs.start_sender(run_s, rate)
        began_s = time.monotonic()
        with visitors.visiting(), _sampling(programs, began_s, record.samples):
            _follow_schedule(programs, began_s, run_s, record)
        if programs.processes[SENDER].wait(LAST_RESULTS_S_MAX):
            record.failures.append(f"the sender has failed\n{programs.processes[SENDER].log_tail()}")
        record.failures += [
            f"{name} has exited\n{process.log_tail()}"
            for name, process in programs.processes.items()
            if name != SENDER and not process.is_running
        ]
        for name in (SENDER, NODE):
            for line in programs.processes[name].events():
                _note(name, line, record)
    record.visits = visitors.served
    record.failures += visitors.problems()
    record.failures += [
        f"no task was verified of the kind {kind!r}" for kind in KINDS if not record.verified[kind]
    ]
    return record


def _follow_schedule(programs: Programs, began_s: float, run_s: float, record: Record) -> None:
    for at_s, action in events_of(run_s):
        _wait_until(began_s + at_s)
        if time.monotonic() - began_s > run_s:
            record.failures.append(f"the run ended before its event at {at_s:.0f} s; use an idle machine")
            return
        memory = " ".join(f"{each.value:4.0f}" for each in programs.sample(at_s) if each.measure == MEMORY)
        print(f"[{time.monotonic() - began_s:4.0f} s] {memory} MB; {action.value}", file=sys.stderr)
        try:
            record.verified["burst"] += perform(action, programs)
        except (TqError, TimeoutError, ProcessFailed, ValueError) as error:
            record.failures.append(f"could not {action.value} at {at_s:.0f} s: {error!r:.300}")
    _wait_until(began_s + run_s)


def _wait_until(monotonic_s: float) -> None:
    threading.Event().wait(max(0, monotonic_s - time.monotonic()))


@contextmanager
def _sampling(programs: Programs, began_s: float, samples: list[Sample]) -> Iterator[None]:
    is_over = threading.Event()

    def sample() -> None:
        while not is_over.wait(SAMPLE_S):
            samples.extend(programs.sample(time.monotonic() - began_s))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _note(name: str, line: dict[str, Any], record: Record) -> None:
    match line.get("event"):
        case "verified":
            record.verified[line["kind"]] += line["count"]
        case "latency":
            record.samples.append(Sample(name, LATENCY, line["at_s"], line["p99_ms"]))
        case "failure":
            record.failures.append(f"{name}: {line['text']}")
