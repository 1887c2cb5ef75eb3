"""The code that reads CPython's internals, or patches its standard library, works on each Python."""

import re
import tomllib

import pytest

from lab.builds import run
from tests.support.environments import PYTHONS, THIS_PYTHON, empty_environment, sdk_environment
from tests.support.paths import ROOT
from tq.worker.cli.checks import NEWEST_TESTED_PYTHON

INTERPRETER_TESTS = (
    "tests/integration/app/test_lazy_annotations.py",
    "tests/integration/app/test_step_model.py",
    "tests/integration/worker/test_stopped_locks.py",
    "tests/system/worker/test_cleanup.py",
    "tests/system/worker/test_surviving_subprocesses.py",
    "tests/unit/app/test_asyncio_internals.py",
    "tests/unit/app/test_thread_frames.py",
    "tests/unit/worker/test_critical_sections.py",
    "tests/unit/worker/test_interrupt.py",
    "tests/unit/worker/test_stop_point.py",
)
TEST_TOOLS = ("pytest", "pytest-timeout", "pytest-xdist", "hypothesis", "coverage")
WITHOUT_DEPLOYS = ("-k", "not deployed_mutants")
"""Those cases take a third of the time, and the other generated programs read the same frames."""
OTHER_PYTHONS = [
    pytest.param(python, marks=() if python in (PYTHONS[0], PYTHONS[-1]) else pytest.mark.long("pythons"))
    for python in PYTHONS
    if python != THIS_PYTHON
]
"""Other areas run the same tests on this one. `make test-pythons` adds only the oldest and the newest."""


def test_the_tested_versions_are_the_declared_ones():
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]

    assert tuple(re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))) == PYTHONS


@pytest.mark.timeout(900)  # it may have to download the interpreter and every dependency
@pytest.mark.parametrize("python", OTHER_PYTHONS)
def test_the_tests_of_the_interpreters_internals_pass(python, tmp_path):
    environment = empty_environment(tmp_path / "environment", python)
    environment.install("--constraints", ROOT / "constraints.txt", "--editable", ROOT, *TEST_TOOLS)
    options = ("-p", "no:cacheprovider", "--tb=short", "--basetemp", tmp_path / "tests", *WITHOUT_DEPLOYS)

    output = run(environment.python, "-m", "pytest", *options, *INTERPRETER_TESTS, directory=ROOT)

    assert run(environment.python, "--version").startswith(f"Python {python}.")
    assert re.search(r"^\d+ passed", output, re.MULTILINE), output


@pytest.mark.long("pythons")
@pytest.mark.timeout(900)
def test_their_unit_tests_pass_with_only_the_sdk_on_its_newest_python(tmp_path):
    python = ".".join(map(str, NEWEST_TESTED_PYTHON))
    tools = ("--constraints", ROOT / "constraints.txt", "pytest", "pytest-timeout")
    environment = sdk_environment(tmp_path / "environment", *tools, python=python)
    # The suite's fixtures import the broker.
    options = ("--noconftest", "-p", "tests.support.async_tests", "-p", "no:cacheprovider", "--tb=short")
    modules = [path for path in INTERPRETER_TESTS if path.startswith("tests/unit/")]

    output = run(environment.python, "-m", "pytest", *options, *modules, directory=ROOT)

    assert re.search(r"^\d+ passed", output, re.MULTILINE), output
