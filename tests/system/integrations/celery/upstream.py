"""Run Celery's own integration suite on tq: `make test-celery`.

It runs on the newest Celery and on the oldest supported one, each in an environment of its own with the SDK.
The suite comes from that Celery's source distribution. It mostly waits, so it runs in shards, each with a
private broker and a private Redis, in which many of its tasks record their effects.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from lab.processes import TCP_ONLY, Process, broker_address, stop_on_signals
from lab.servers import RedisServer
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.environments import sdk_environment
from tests.support.paths import ROOT
from tests.support.release import unpack

BUILD = ROOT / "build" / "celery"
SHARD_SECONDS_MAX = 2400
TEST_SECONDS_MAX = 300
PYTEST = ("-m", "pytest", "-p", "celery.contrib.pytest", "-p", "no:cacheprovider", "--tb=native")
TEST_PACKAGES = ("pytest", "pytest-click", "pytest-rerunfailures", "pytest-timeout", "cryptography", "redis")
LEFT_OUT = (
    "--ignore=t/integration/test_backend.py",  # needs Azure
    # These name fixed addresses.
    "--ignore=t/integration/test_request_backend_down.py",
    "--ignore=t/integration/test_native_delayed_delivery_binding.py",
    "-k",
    "not test_run_worker and not test_report_with_multiserver_result_backend",
)
WIDENED = ("test_canvas.py", "test_group_chains.py", "test_tasks.py")
"""About 120 tests in these files skip unless the result backend is Redis."""
REDIS_ONLY = re.compile(
    r"""(if not (?:manager\.)?app\.conf\.result_backend\.startswith\()\(?['"]redis['"].*:"""
)
DEFAULT_REDIS_TIMEOUT = "StrictRedis(host=host, port=port)"
"""How the suite of 5.6 connects. It blocks on Redis for longer than redis-py's default timeout."""
ISOLATED = (
    # These stop a worker of their own, and 5.6 stops all the workers of a process with global flags.
    re.compile(r"test_dedup_chain_dispatch|test_quorum_queue_|test_rabbitmq_"),
    re.compile(r"test_prefork_shutdown"),
    # Other tests change the logging and worker state. The first starts the worker, which the next two assume.
    re.compile(r"::test_basic_task$|test_trace_log_arguments|test_pidbox_reset"),
)
"""The tests that match one of these get a shard of their own."""
KNOWN_FAILURES = {
    "test_scheduled",
    "test_chord_on_error",
    "test_asyncresult_get_cancels_subscription",
    "test_asyncresult_forget_cancels_subscription",
    "test_error_propagates_from_chord",
    "test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_failure",
    "test_replaced_task_nesting_level_0",
}
"""tests/README.md explains these and those of the releases."""


class Release(NamedTuple):
    packages: tuple[str, ...]
    passed_min: int
    known_failures: set[str]


RELEASES = {
    "newest": Release(("celery", "django", "sqlalchemy"), 374, KNOWN_FAILURES),
    "oldest": Release(
        ("celery==5.6.*", "kombu==5.6.*", "django", "sqlalchemy"),
        222,
        KNOWN_FAILURES
        | {"test_chord_error_propagation_with_different_body_types", "test_nested_group_chord_body_chain"},
    ),
}


def fetch_source(release):
    source = BUILD / f"celery-{release}"
    archive = BUILD / f"{source.name}.tar.gz"
    if not archive.exists():
        download = ["download", "--quiet", "--no-deps", "--no-binary=celery", f"--dest={BUILD}"]
        subprocess.run([sys.executable, "-m", "pip", *download, f"celery=={release}"], check=True)
    shutil.rmtree(source, ignore_errors=True)
    unpack(archive.read_bytes(), BUILD)
    suite = source / "t" / "integration"
    for path in filter(Path.exists, (suite / name for name in WIDENED)):
        path.write_text(REDIS_ONLY.sub(r"\1('redis', 'tq')):", path.read_text()))
    tasks = suite / "tasks.py"
    without_timeout = DEFAULT_REDIS_TIMEOUT.removesuffix(")") + ", socket_timeout=None)"
    tasks.write_text(tasks.read_text().replace(DEFAULT_REDIS_TIMEOUT, without_timeout))
    if "REDIS_PORT" not in tasks.read_text():
        sys.exit(f"{suite} does not read REDIS_PORT, so it would use a Redis that is not its own")
    return source


def start_servers(stack, python):
    """Return the environment that points the suite at them. Its defaults are the usual local ports."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tq-celery-")))
    url = "tq://" + broker_address(
        stack.enter_context(start_broker(directory, *TCP_ONLY, grace_s=SHORT_GRACE_S))
    )
    redis = stack.enter_context(RedisServer(fsync="no"))
    return {
        "TEST_BROKER": url,
        "TEST_BACKEND": url,
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": str(redis.port),
        "PATH": f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}",
    }


def collect(python, source, env):
    log = source / "collected.log"
    command = [python, *PYTEST, "--collect-only", "-q", "t/integration", *LEFT_OUT]
    with Process(command, log_path=log, env=env, directory=source) as process:
        if process.wait():
            sys.exit(f"the suite could not be collected:\n{process.log_tail()}")
    return [
        line for line in log.read_text().splitlines() if line.startswith("t/integration/") and "::" in line
    ]


def start_shard(python, source, env, number, tests):
    log, report = source / f"shard-{number}.log", source / f"shard-{number}.xml"
    command = [python, *PYTEST, "-v", f"--timeout={TEST_SECONDS_MAX}", f"--junitxml={report}", *tests]
    return Process(command, log_path=log, env=env, directory=source)


def read_report(source, number):
    """Return each test's outcome. Of a test that pytest ran again, the last run counts."""
    outcomes = {}
    # The XML report counts these as passed.
    xpassed = re.findall(r"::([^:\n]+) XPASS", (source / f"shard-{number}.log").read_text())
    for case in ElementTree.parse(source / f"shard-{number}.xml").iter("testcase"):
        outcome = "xpassed" if case.get("name") in xpassed else "passed"
        if (failure := case.find("failure")) is not None:
            outcome = "xpassed" if failure.get("message", "").startswith("[XPASS(strict)]") else "failed"
        elif case.find("error") is not None:
            outcome = "failed"
        elif (skipped := case.find("skipped")) is not None:
            outcome = "xfailed" if skipped.get("type") == "pytest.xfail" else "skipped"
        outcomes[case.get("classname"), case.get("name")] = outcome
    return outcomes


def run_suite(name, options):
    """Return whether the suite of this release did as well as expected."""
    release = RELEASES[name]
    environment = sdk_environment(BUILD / name, *release.packages, *TEST_PACKAGES, extras=["celery"])
    python, source = environment.python, fetch_source(environment.versions()["celery"])
    with stop_on_signals(), ExitStack() as stack:
        environments = [start_servers(stack, python) for _ in range(options.shards + len(ISOLATED))]
        environments[-1]["WORKER_LOGLEVEL"] = "INFO"
        tests = [test for test in collect(python, source, environments[0]) if re.search(options.only, test)]
        print(f"running {len(tests)} tests of {source.name}; the logs are in {source}", flush=True)
        shared = [test for test in tests if not any(pattern.search(test) for pattern in ISOLATED)]
        parts = [shared[number :: options.shards] for number in range(options.shards)]
        parts += [list(filter(pattern.search, tests)) for pattern in ISOLATED]
        shards = {
            number: stack.enter_context(start_shard(python, source, environments[number], number, part))
            for number, part in enumerate(parts)
            if part
        }
        for shard in shards.values():
            shard.wait(SHARD_SECONDS_MAX)
    outcomes = {test: outcome for number in shards for test, outcome in read_report(source, number).items()}
    failed = {test: test[1].partition("[")[0] for test, outcome in outcomes.items() if outcome == "failed"}
    for (group, test), function in sorted(failed.items()):
        print(f"{'known' if function in release.known_failures else 'UNEXPECTED'} failure: {group}.{test}")
    counts = Counter(outcomes.values())
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()), flush=True)
    is_complete = len(outcomes) == len(tests) and (options.only or counts["passed"] >= release.passed_min)
    return is_complete and release.known_failures.issuperset(failed.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, help="run on only this one")
    parser.add_argument("--shards", type=int, default=6, choices=range(1, 9))
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the tests whose ids match")
    options = parser.parse_args()
    BUILD.mkdir(parents=True, exist_ok=True)
    verdicts = [run_suite(name, options) for name in ([options.release] if options.release else RELEASES)]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
