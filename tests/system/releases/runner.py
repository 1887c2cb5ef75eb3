"""Runs a release's own tests of behaviour, unchanged, against this tree."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.release import extract_release
from tests.system.releases import plugin
from tests.system.releases.suites import SUITES

RUN_SECONDS_MAX = 1_500


def run_suite(directory, release):
    """Run the tests that were extracted to `directory`, and return the report of `plugin`."""
    suite = SUITES[release]
    (directory / "tq").symlink_to(ROOT / "tq")
    shutil.copy(plugin.__file__, directory / "release_plugin.py")
    paths = [f"{suite.directory}/{path}" for path in suite.paths.split()]
    options = ["-p", "release_plugin", "--basetemp=tmp", "--tb=short", "--continue-on-collection-errors"]
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "COV"))
    }
    # Some of them extract an earlier release.
    history = subprocess.check_output(["git", "rev-parse", "--absolute-git-dir"], cwd=ROOT, text=True).strip()
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *paths],
        cwd=directory,
        env=environment
        | {"PYTHONPATH": str(directory), "GIT_DIR": history, plugin.RELEASE_VARIABLE: release},
        capture_output=True,
        text=True,
        timeout=RUN_SECONDS_MAX,
    )
    # Any other code means that the run was cut short, or that it leaked a resource.
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), done.stdout + done.stderr
    assert (directory / plugin.REPORT).exists(), done.stdout + done.stderr
    return json.loads((directory / plugin.REPORT).read_text())


def surprises(suite, outcomes):
    """Describe every way in which the outcomes differ from what the suite expects."""
    expected = {f"{suite.directory}/{each.test}": each for each in suite.differences}
    found = [
        f"{test} no longer fails; remove it from the differences"
        for test in expected
        if not outcomes.get(test)
    ]
    found += [
        f"{test} {failure}"
        for test, failure in outcomes.items()
        if failure and not (test in expected and expected[test].symptom in failure)
    ]
    if len(outcomes) < suite.tests_min:
        found.append(f"only {len(outcomes)} of {suite.tests_min} tests ran")
    return found


def surprises_of(release, directory):
    """Extract the release's tests to the empty `directory`, run them, and describe what was not expected."""
    report = run_suite(extract_release(directory, release, (".", ":!tq")).path, release)

    assert report["package"] == str((ROOT / "tq").resolve()), f"the tests imported {report['package']}"
    return surprises(SUITES[release], report["outcomes"])
