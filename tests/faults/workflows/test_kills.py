"""The short form of `python -m benchmarks.workflows.faults`, and its check for repeated steps."""

from benchmarks.workflows.faults import run
from benchmarks.workflows.journal import Run, find_repeats

WORKFLOWS = 24
RUNS_PER_DURABLE_TASK, RUNS_PER_CHAIN = 4, 5
FIRST = Run(workflow=0, step="a", token=9, started_ns=100)
SECOND = Run(workflow=0, step="a", token=10, started_ns=200)


def test_workflows_finish_without_repeating_a_saved_step_when_workers_and_the_leader_are_killed():
    report = run(WORKFLOWS, kills=3, seed=1)

    assert report.violations == []
    assert report.kills == {"worker": 2, "leader": 1}
    assert report.saved == WORKFLOWS * (RUNS_PER_DURABLE_TASK + RUNS_PER_CHAIN)


def test_a_run_after_the_saved_one_is_reported():
    assert find_repeats([FIRST, SECOND], saved=[FIRST, SECOND]) == [
        f"the saved run {FIRST} is not the last, which is {SECOND}"
    ]


def test_a_run_that_was_interrupted_before_the_save_may_be_repeated():
    assert find_repeats([FIRST, SECOND], saved=[SECOND]) == []
