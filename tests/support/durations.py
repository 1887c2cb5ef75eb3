"""A pytest plugin that reports each module's CPU time, and warns when `make test` outgrows its budget."""

import os
from collections import Counter
from contextlib import suppress

import psutil
import pytest

from tests.support.areas import CORE
from tests.support.paths import ROOT

BUDGET_CPU_S = 200
"""Two cores run this in under two minutes, which leaves time for the installation and the checks."""
RECORD = ROOT / "tests" / "cpu_seconds.txt"
TABLES = ROOT / "build" / "durations"
MODULES_SHOWN = 5
CPU_AT_MODULE_START_S = pytest.StashKey[float]()
ENDS_MODULE = pytest.StashKey[bool]()


def pytest_addoption(parser):
    parser.addoption("--record-cpu", action="store_true", help=f"write the CPU time to {RECORD.name}")


def pytest_collection_finish(session):
    session.stash[CPU_AT_MODULE_START_S] = process_tree_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item, nextitem):
    item.stash[ENDS_MODULE] = nextitem is None or nextitem.path != item.path
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown" and item.stash[ENDS_MODULE]:
        total_s = process_tree_cpu_s()
        # The total falls if a process is orphaned, because it takes its time out of the tree.
        report.cpu_s = max(0, total_s - item.session.stash[CPU_AT_MODULE_START_S])
        item.session.stash[CPU_AT_MODULE_START_S] = total_s
    return report


def pytest_terminal_summary(terminalreporter, config):
    target = config.getoption("area")
    if config.getoption("collectonly") or (target is None and config.getoption("durations") is None):
        return
    wall_s, cpu_s, tests = Counter(), Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                wall_s[report.fspath] += report.duration
                cpu_s[report.fspath] += getattr(report, "cpu_s", 0)
                tests[report.fspath] += report.when == "setup"
    rows = [
        f"{seconds:6.1f} s CPU {wall_s[module]:6.1f} s wall {tests[module]:5} tests  {module}\n"
        for module, seconds in cpu_s.most_common()
    ]
    terminalreporter.write_sep("=", f"the costliest modules, of {cpu_s.total():.0f} s of CPU")
    terminalreporter.write("".join(rows[: config.getoption("durations") or MODULES_SHOWN]))
    if target:
        TABLES.mkdir(parents=True, exist_ok=True)
        (TABLES / f"{target}.txt").write_text("".join(rows))
    # Coverage multiplies the CPU time.
    if target == CORE.target and "COVERAGE_FILE" not in os.environ:
        if config.getoption("record_cpu"):
            write_record(RECORD, cpu_s)
        terminalreporter.write_line(judge(cpu_s, read_record(RECORD)), yellow=cpu_s.total() > BUDGET_CPU_S)


def judge(cpu_s, recorded_s):
    """State the total against the budget. Above it, name the modules that have grown the most."""
    total = f"the tests used {cpu_s.total():.0f} s of CPU"
    if cpu_s.total() <= BUDGET_CPU_S:
        return f"{total}, within the budget of {BUDGET_CPU_S} s"
    growths = (cpu_s - recorded_s).most_common(MODULES_SHOWN)
    return "\n".join(
        [
            f"warning: {total}, above the budget of {BUDGET_CPU_S} s. Unless this machine is slow or busy,"
            f" make tests cheaper or move them to another area. The largest increases over {RECORD.name}:",
            *(f"  +{seconds:.0f} s {module}" for module, seconds in growths),
        ]
    )


def read_record(path):
    rows = [line.split() for line in path.read_text().splitlines() if not line.startswith("#")]
    return Counter({module: int(seconds) for seconds, module in rows})


def write_record(path, cpu_s):
    heading = "# CPU seconds of `make test` per module, written by `make test OPTIONS=--record-cpu`.\n"
    path.write_text(heading + "".join(f"{cpu_s[name]:4.0f} {name}\n" for name in sorted(cpu_s)))


def process_tree_cpu_s():
    """The CPU time of this process and its descendants, including those that have ended.

    Shared servers outlive a module, and a forked broker is the child of a process that does.
    """
    total_s = sum(os.times()[:4])
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            total_s += sum(process.cpu_times()[:4])
    return total_s
