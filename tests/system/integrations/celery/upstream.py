"""Run Celery's own integration suite on tq: `make test-celery`.

The suite comes from the source distribution of the installed Celery. It mostly waits, so it runs in shards,
each with a private broker and a private Redis, in which many of its tasks record their effects.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

from lab.processes import TCP_ONLY, Process, broker_address, start_broker, stop_on_signals
from lab.servers import RedisServer
from tests.support.paths import ROOT

BUILD = ROOT / "build" / "celery"
PASSED_MIN = 374
SHARD_SECONDS_MAX = 2400
TEST_SECONDS_MAX = 300
PYTEST = (
    sys.executable,
    "-m",
    "pytest",
    "-p",
    "celery.contrib.pytest",
    "-p",
    "no:cacheprovider",
    "--tb=native",
)
LEFT_OUT = (
    "--ignore=t/integration/test_backend.py",  # needs Azure
    # These name fixed addresses.
    "--ignore=t/integration/test_request_backend_down.py",
    "-k",
    "not test_run_worker and not test_report_with_multiserver_result_backend",
)
WIDENED = ("test_canvas.py", "test_group_chains.py", "test_tasks.py")
"""About 120 tests in these files skip unless the result backend is Redis."""
REDIS_ONLY = re.compile(
    r"""(if not (?:manager\.)?app\.conf\.result_backend\.startswith\()\(?['"]redis['"].*:"""
)
ISOLATED = re.compile(r"::test_basic_task$|test_trace_log_arguments|test_pidbox_reset")
"""These get a shard of their own, because other tests change the process's logging and worker state.

The first only starts the worker, which the next two assume.
"""
KNOWN_FAILURES = {
    "test_scheduled",
    "test_chord_on_error",
    "test_asyncresult_get_cancels_subscription",
    "test_asyncresult_forget_cancels_subscription",
    "test_error_propagates_from_chord",
    "test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_failure",
    "test_replaced_task_nesting_level_0",
}
"""CONTRIBUTING.md explains each."""


def fetch_source():
    release = version("celery")
    source = BUILD / f"celery-{release}"
    archive = BUILD / f"{source.name}.tar.gz"
    if not archive.exists():
        download = ["download", "--quiet", "--no-deps", "--no-binary=celery", f"--dest={BUILD}"]
        subprocess.run([sys.executable, "-m", "pip", *download, f"celery=={release}"], check=True)
    shutil.rmtree(source, ignore_errors=True)
    with tarfile.open(archive) as files:
        files.extractall(BUILD, filter="data")
    for name in WIDENED:
        path = source / "t" / "integration" / name
        path.write_text(REDIS_ONLY.sub(r"\1('redis', 'tq')):", path.read_text()))
    return source


def start_servers(stack):
    """Return the environment that points the suite at them. Its defaults are the usual local ports."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tq-celery-")))
    url = "tq://" + broker_address(stack.enter_context(start_broker(directory, *TCP_ONLY)))
    redis = stack.enter_context(RedisServer(fsync="no"))
    return {
        "TEST_BROKER": url,
        "TEST_BACKEND": url,
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": str(redis.port),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    }


def collect(source, env):
    log = BUILD / "collected.log"
    log.unlink(missing_ok=True)
    command = [*PYTEST, "--collect-only", "-q", "t/integration", *LEFT_OUT]
    with Process(command, log_path=log, env=env, directory=source) as process:
        if process.wait():
            sys.exit(f"the suite could not be collected:\n{process.log_tail()}")
    return [
        line for line in log.read_text().splitlines() if line.startswith("t/integration/") and "::" in line
    ]


def start_shard(source, env, number, tests):
    log, report = BUILD / f"shard-{number}.log", BUILD / f"shard-{number}.xml"
    for path in (log, report):
        path.unlink(missing_ok=True)
    command = [*PYTEST, "-v", f"--timeout={TEST_SECONDS_MAX}", f"--junitxml={report}", *tests]
    return Process(command, log_path=log, env=env, directory=source)


def read_report(number):
    """Return each test's outcome. Of a test that pytest ran again, the last run counts."""
    outcomes = {}
    # The XML report counts these as passed.
    xpassed = re.findall(r"::([^:\n]+) XPASS", (BUILD / f"shard-{number}.log").read_text())
    for case in ElementTree.parse(BUILD / f"shard-{number}.xml").iter("testcase"):
        outcome = "xpassed" if case.get("name") in xpassed else "passed"
        if case.find("failure") is not None or case.find("error") is not None:
            outcome = "failed"
        elif (skipped := case.find("skipped")) is not None:
            outcome = "xfailed" if skipped.get("type") == "pytest.xfail" else "skipped"
        outcomes[case.get("classname"), case.get("name")] = outcome
    return outcomes


def is_known(name):
    return name.partition("[")[0] in KNOWN_FAILURES


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shards", type=int, default=6, choices=range(1, 9))
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the tests whose ids match")
    options = parser.parse_args()
    BUILD.mkdir(parents=True, exist_ok=True)
    source = fetch_source()
    with stop_on_signals(), ExitStack() as stack:
        environments = [start_servers(stack) for _ in range(options.shards + 1)]
        environments[-1]["WORKER_LOGLEVEL"] = "INFO"
        tests = [test for test in collect(source, environments[0]) if re.search(options.only, test)]
        print(f"running {len(tests)} tests of {source.name}; the logs are in {BUILD}", flush=True)
        shared = [test for test in tests if not ISOLATED.search(test)]
        parts = [shared[number :: options.shards] for number in range(options.shards)]
        parts.append([test for test in tests if ISOLATED.search(test)])
        shards = {
            number: stack.enter_context(start_shard(source, environments[number], number, part))
            for number, part in enumerate(parts)
            if part
        }
        for shard in shards.values():
            shard.wait(SHARD_SECONDS_MAX)
    outcomes = {test: outcome for number in shards for test, outcome in read_report(number).items()}
    failed = sorted(test for test, outcome in outcomes.items() if outcome == "failed")
    for group, name in failed:
        print(f"{'known' if is_known(name) else 'UNEXPECTED'} failure: {group}.{name}")
    counts = Counter(outcomes.values())
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    is_complete = len(outcomes) == len(tests) and (options.only or counts["passed"] >= PASSED_MIN)
    return 0 if is_complete and all(is_known(name) for _, name in failed) else 1


if __name__ == "__main__":
    sys.exit(main())
