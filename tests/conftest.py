"""What all tests share: quiet surroundings, and a hypothesis that does not judge by the clock."""

from __future__ import annotations

import gc
import os
import signal
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import coverage
import pytest
from hypothesis import HealthCheck, settings

import tq.broker.api.grpc  # noqa: F401  before a test imports grpc itself, which looks at its environment only then

pytest_plugins = ["tests.support.watchdog"]

# Test machines are slow and shared: how long an example took says nothing about the code.
settings.register_profile("tq", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tq")

# A TQ_ variable of whoever runs the tests must not become a setting of what they test.
for name in [name for name in os.environ if name.startswith("TQ_")]:
    del os.environ[name]

# A shell has what it runs in the background ignore Ctrl-C, and what that starts inherits it.
signal.signal(signal.SIGINT, signal.default_int_handler)

TESTS = Path(__file__).parent
UNMEASURED = (
    "browser",
    "checks",
    "cluster",
    "crash",
    "e2e",
    "replication",
    "rest/test_rest_process.py",
    "scenarios",
    "sim",
    "stackduck/test_adopt.py",
    "unit/rocksdb/test_room.py",
)
"""Tests that are not measured for coverage, nor the programs they start: they walk the same lines thousands of times, at
less than half of the speed, and tests of those lines are elsewhere."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Coverage stands still while a test of UNMEASURED is at work."""
    measured = coverage.Coverage.current()
    if measured is None or not item.path.relative_to(TESTS).as_posix().startswith(UNMEASURED):
        return (yield)
    start = os.environ.pop("COVERAGE_PROCESS_START")
    measured.stop()
    try:
        return (yield)
    finally:
        measured.start()
        os.environ["COVERAGE_PROCESS_START"] = start


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish() -> None:
    """Python 3.11 fails to parse a module when unfinished coroutines are collected in the midst of it, and schemathesis imports some
    more in this hook. And xdist kills a worker ten seconds after its session: coverage, which saves last of all, may not be done."""
    gc.collect()
    measured = coverage.Coverage.current()
    if measured is not None:
        measured.stop()
        measured.save()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What the simulated clusters of tests/sim came by: a run that met no faults proved nothing."""
    counts: Counter[str] = Counter()
    for report in terminalreporter.getreports("passed"):
        counts.update({name: n for name, n in report.user_properties if name.startswith("sim: ")})
    if counts:
        text = ", ".join(f"{name.removeprefix('sim: ')} {n}" for name, n in sorted(counts.items()))
        terminalreporter.write_line(f"simulator: {text}")
