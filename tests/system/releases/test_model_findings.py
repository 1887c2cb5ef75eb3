"""The model of durable tasks finds the faults of release 0.3.0 without being told of them."""

import os
import subprocess
import sys

from tests.support.paths import ROOT
from tests.support.release import extract_release

# The rule that each fault violates, and statements of its shrunk program.
FAULTS = {
    "a wait that lost a race takes a signal": ("signals", "race", "signal"),
    "values that a step passed on through a queue are lost": ("streams", "feed"),
    "a cancel comes between a child and its compensation": ("compensation", "book call"),
    "an outcome loses its meaning in a TaskGroup": ("outcomes", "group"),
    "a task snoozes for ever on a saved result": ("outcomes", "stall"),
    "a step that succeeded is taken for a failure": ("outcomes", "unsaveable"),
}


def test_the_model_finds_and_shrinks_each_kind_of_fault(tmp_path):
    release = extract_release(tmp_path, "0.3.0")
    environment = os.environ | {"PYTHONPATH": f"{release.path}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
    environment.pop("COVERAGE_PROCESS_START", None)
    command = [sys.executable, "-m", "tests.model", "--old-calls", "--programs", "135", "--faults", "3"]

    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    findings = [each for each in run.stdout.split("\n\n") if each.count("\n") <= 6]
    for fault, (rule, *statements) in FAULTS.items():
        of_rule = [each for each in findings if each.split(": ")[1:2] == [rule]]
        assert any(all(f"  {one}" in each for one in statements) for each in of_rule), (fault, run.stderr)
