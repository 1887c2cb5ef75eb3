"""A pytest plugin that totals the time per directory, and warns when `make test` outgrows its CPU budget."""

import os
from collections import Counter
from pathlib import PurePath

import pytest

from tests.support.areas import CORE
from tests.support.paths import ROOT

DEPTH_MAX = 4
BUDGET_CPU_S = 200
"""Two cores run this in under two minutes, which leaves time for the installation and the checks."""
RECORD = ROOT / "tests" / "cpu_seconds.txt"
GROWTHS_SHOWN = 5
CPU_AT_START_S = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--record-cpu", action="store_true", help=f"write the CPU time to {RECORD.name}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    item.stash[CPU_AT_START_S] = _cpu_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":
        report.cpu_s = _cpu_s() - item.stash[CPU_AT_START_S]
    return report


def pytest_terminal_summary(terminalreporter, config):
    wall_s, cpu_s, tests = Counter(), Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                directory = "/".join(PurePath(report.fspath).parent.parts[:DEPTH_MAX])
                wall_s[directory] += report.duration
                cpu_s[directory] += getattr(report, "cpu_s", 0)
                tests[directory] += report.when == "setup"
    if config.getoption("durations") is not None:
        terminalreporter.write_sep("=", "totals per directory")
        for directory, seconds in wall_s.most_common():
            terminalreporter.write_line(
                f"{seconds:7.1f}s wall {cpu_s[directory]:7.1f}s CPU {tests[directory]:5} tests  {directory}"
            )
    # Coverage multiplies the CPU time.
    if config.getoption("area") == CORE.target and "COVERAGE_FILE" not in os.environ:
        if config.getoption("record_cpu"):
            write_record(RECORD, cpu_s)
        terminalreporter.write_line(judge(cpu_s, read_record(RECORD)), yellow=cpu_s.total() > BUDGET_CPU_S)


def judge(cpu_s, recorded_s):
    """State the total against the budget. Above it, name the directories that have grown the most."""
    total = f"the tests used {cpu_s.total():.0f} s of CPU"
    if cpu_s.total() <= BUDGET_CPU_S:
        return f"{total}, within the budget of {BUDGET_CPU_S} s"
    growths = (cpu_s - recorded_s).most_common(GROWTHS_SHOWN)
    return "\n".join(
        [
            f"warning: {total}, above the budget of {BUDGET_CPU_S} s. Unless this machine is slow or busy,"
            f" make tests cheaper or move them to another area. The largest increases over {RECORD.name}:",
            *(f"  +{seconds:.0f} s {directory}" for directory, seconds in growths),
        ]
    )


def read_record(path):
    rows = [line.split() for line in path.read_text().splitlines() if not line.startswith("#")]
    return Counter({directory: int(seconds) for seconds, directory in rows})


def write_record(path, cpu_s):
    heading = "# CPU seconds of `make test` per directory, written by `make test OPTIONS=--record-cpu`.\n"
    path.write_text(heading + "".join(f"{cpu_s[name]:4.0f} {name}\n" for name in sorted(cpu_s)))


def _cpu_s():
    """CPU time of this process and of the children that it has waited for."""
    return sum(os.times()[:4])
