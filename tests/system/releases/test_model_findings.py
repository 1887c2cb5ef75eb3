"""The model of durable tasks finds the faults of releases 0.3.0 to 0.6.0 without being told of them."""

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

# Seeds that a search found, with a part of the violation and the statement that causes it.
DEPLOY_FAULTS = {
    "a class that gains a field fails a healthy task": (14, "has failed it", "change field"),
    "an error above saved steps fails a healthy task": (538, "has failed it", "change raise"),
    "a wait cuts off a branch that awaits a thread": (170, "the task is blocked", "beside thread"),
    "a deadline after 100 open calls never wakes the task": (45, "the task is blocked", "crowd"),
    "a new step acts in the past": (58, "in the past", "change add"),
    "a declared rename repeats a step on an old worker": (1023, "twice", "change rename renamed"),
    "a step that becomes a call is repeated": (5, "twice", "change kind renamed"),
    "a step that moves into another is repeated": (165, "twice", "change move renamed"),
    "a wait that becomes a select waits again": (10, "the task is blocked", "change select renamed"),
    "a result goes to work with other arguments": (30, "no warning came first", "change argument"),
    "a step gets the result of a nested one": (13, "the result differs", "collision"),
    "a saved field has its old type": (9, "another type", "change type"),
    "a cancel leaves the work of running children": (12, "not compensated", "book lingering"),
    "a compensation that is added to a call is ignored": (15, "not compensated", "change compensation-added"),
    "threads that share a compensation's name undo one booking twice": (108, "only once", "seats"),
    "a corrected compensation runs as it was": (18, "as the old code said", "change compensation-changed"),
}


# Plants each form of bug at each position of an order that continues as new, books, and works on.
PLANT_EVERY_BUG = """
from collections import Counter
from tests.model.bugs import FORMS, Bug, BuggyExecution, Candidate, judge_bug, plant
from tests.model.execution import Case, Execution
from tests.model.programs import Program, Statement

body = (Statement("restart"), Statement("book", "step"), Statement("step"), Statement("call", "plain"))
unbroken = Execution(Case(Program(body))).run()
for bug in (Bug(form, *position) for position in unbroken.positions for form in FORMS):
    if violation := judge_bug(BuggyExecution(plant(Candidate(bug, unbroken), 0)).run(), Counter()):
        print(f"{bug}: {violation.text}", end="\\n\\n")
"""
BUG_FORMS = ("raises", "hangs", "crashes")
BUG_FAULTS = {
    "between steps": "has compensated",
    "inside a step": "has compensated",
    "in a child": "has compensated",
    "in a new round": "a dead letter",
}


def run_model(directory, version, *arguments):
    """Return the findings on a release, and what the model wrote to stderr."""
    return run_python(directory, version, "-m", "tests.model", *arguments)


def run_python(directory, version, *arguments):
    release = extract_release(directory, version)
    environment = os.environ | {"PYTHONPATH": f"{release.path}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
    environment.pop("COVERAGE_PROCESS_START", None)
    command = [sys.executable, *arguments]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return run.stdout.split("\n\n"), run.stderr


def test_the_model_finds_and_shrinks_each_kind_of_fault(tmp_path):
    findings, errors = run_model(tmp_path, "0.3.0", "--old-calls", "--programs", "135", "--faults", "3")

    findings = [each for each in findings if each.count("\n") <= 6]
    for fault, (rule, *statements) in FAULTS.items():
        of_rule = [each for each in findings if each.split(": ")[1:2] == [rule]]
        assert any(all(f"  {one}" in each for one in statements) for each in of_rule), (fault, errors)


def test_the_model_finds_the_faults_of_deploys_and_combinations(tmp_path):
    seeds = [str(seed) for seed, _, _ in DEPLOY_FAULTS.values()]

    findings, errors = run_model(tmp_path, "0.4.0", "--faults", "1", "--no-shrink", "--seeds", *seeds)

    for fault, (seed, text, statement) in DEPLOY_FAULTS.items():
        finding = next((each for each in findings if each.startswith(f"seed {seed}:")), "")
        assert text in finding.partition("\n")[0], (fault, errors)
        assert f"  {statement}" in finding, fault


def test_a_bug_of_each_form_and_place_fails_a_task_on_0_5_0(tmp_path):
    findings, errors = run_python(tmp_path, "0.5.0", "-c", PLANT_EVERY_BUG)

    for place, text in BUG_FAULTS.items():
        for form in BUG_FORMS:
            of_kind = [each for each in findings if each.startswith(f"a bug that {form} {place} at ")]
            assert any(text in each for each in of_kind), (form, place, errors)


def test_the_search_finds_and_shrinks_a_bug_that_compensates_on_0_5_0(tmp_path):
    findings, errors = run_model(tmp_path, "0.5.0", "--programs", "30", "--faults", "1", "--mutants", "0")

    assert any("the bug has compensated" in each and each.count("\n") <= 3 for each in findings), errors


def test_the_model_finds_the_faults_of_branches_on_0_6_0(tmp_path):
    findings, errors = run_python(tmp_path, "0.6.0", "-m", "tests.model.branches", "--programs", "8")

    for text in (
        "background: the function saw 0 files",
        "locks: the seats are [0, 0",
        "locks: the task has not completed after the repair",
        "questions: the failing step ran",
        "malformed: the task has not completed after the repair",
    ):
        assert any(text in each for each in findings), (text, errors)
