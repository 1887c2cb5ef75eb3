"""Runs a release's own tests of behaviour, unchanged, against this tree."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.release import extract_release
from tests.system.releases import plugin
from tests.system.releases.suites import SUITES

RUN_SECONDS_MAX = 1_500


def run_suite(directory, suite):
    """Run the tests that were extracted to `directory`, and return the report of `plugin`."""
    (directory / "tq").symlink_to(ROOT / "tq")
    shutil.copy(plugin.__file__, directory / "release_plugin.py")
    paths = [f"{suite.directory}/{path}" for path in suite.paths.split()]
    options = ["-p", "release_plugin", "--basetemp=tmp", "--tb=short", "--continue-on-collection-errors"]
    options += ["-p", "no:schemathesis"]  # unused, and slow to import
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "COV"))
    }
    # Some of them extract an earlier release.
    history = subprocess.check_output(["git", "rev-parse", "--absolute-git-dir"], cwd=ROOT, text=True).strip()
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *paths],
        cwd=directory,
        env=environment | {"PYTHONPATH": str(directory), "GIT_DIR": history},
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
        if failure
        and not (test in expected and expected[test].symptom in failure)
        and not (failure.startswith("skipped") and any(reason in failure for reason in suite.skip_reasons))
    ]
    if len(outcomes) < suite.tests_min:
        found.append(f"only {len(outcomes)} of {suite.tests_min} tests ran")
    return found


def changed_part(suite, released, tree):
    """Narrow the suite to the modules that differ between two checkouts. The tree runs the others itself."""
    base = released / suite.directory
    listed = [base / path for path in suite.paths.split()]
    modules = [each for path in listed for each in (path.rglob("test_*.py") if path.is_dir() else [path])]
    changed = sorted(
        str(module.relative_to(base))
        for module in modules
        if any(differs(each, tree / each.relative_to(released)) for each in _sources_of(module))
    )
    differences = tuple(each for each in suite.differences if each.test.partition("::")[0] in changed)
    return suite._replace(paths=" ".join(changed), tests_min=len(changed), differences=differences)


def differs(released_file, tree_file):
    return not tree_file.exists() or tree_file.read_bytes() != released_file.read_bytes()


def _sources_of(module):
    """A test module, and those that it imports from its own directory, such as a table of its cases."""
    imports = re.findall(rf"(?m)^from tests\S*\.{module.parent.name}\b(.*)", module.read_text())
    siblings = [module.with_name(f"{name}.py") for name in re.findall(r"\w+", " ".join(imports))]
    return [module, *(each for each in siblings if each.exists())]


def surprises_of(release, directory, *, only_changed=False):
    """Extract the release's tests to the empty `directory`, run them, and describe what was not expected."""
    extract_release(directory, release, (".", ":!tq"))
    suite = changed_part(SUITES[release], directory, ROOT) if only_changed else SUITES[release]
    if not suite.paths:
        return []
    report = run_suite(directory, suite)

    assert report["package"] == str((ROOT / "tq").resolve()), f"the tests imported {report['package']}"
    return surprises(suite, report["outcomes"])
