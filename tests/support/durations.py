"""A pytest plugin that adds totals per directory to the report of `--durations`."""

import os
from collections import Counter
from pathlib import PurePath

import pytest

DEPTH_MAX = 4
CPU_AT_START_S = pytest.StashKey[float]()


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
    if config.getoption("durations") is None:
        return
    wall_s, cpu_s, tests = Counter(), Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                directory = "/".join(PurePath(report.fspath).parent.parts[:DEPTH_MAX])
                wall_s[directory] += report.duration
                cpu_s[directory] += getattr(report, "cpu_s", 0)
                tests[directory] += report.when == "setup"
    terminalreporter.write_sep("=", "totals per directory")
    for directory, seconds in wall_s.most_common():
        terminalreporter.write_line(
            f"{seconds:7.1f}s wall {cpu_s[directory]:7.1f}s CPU {tests[directory]:5} tests  {directory}"
        )


def _cpu_s():
    """CPU time of this process and of the children that it has waited for."""
    return sum(os.times()[:4])
