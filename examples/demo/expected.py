"""Compares the demo's outcomes with the expected ones."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from examples.demo.tasks import Digest
from tq import Cause, Handle, TaskInfo

FAILING_RUNS = 3
"""`read_missing_file` may be retried twice."""


class Job(NamedTuple):
    """The submitted tasks: digests by file name, which must complete, and the tasks that must fail."""

    digests: Mapping[str, Handle[Digest]]
    failing: Sequence[Handle[Digest]]
    endless: Sequence[Handle[Digest]]

    @property
    def task_ids(self) -> list[str]:
        return [handle.id for handle in (*self.digests.values(), *self.failing, *self.endless)]


class Verdict(NamedTuple):
    """A summary of the outcomes.

    dead_lettered: tasks that were dead-lettered as expected.
    lost: tasks that did not finish or that the broker does not know.
    wrong: a message for each wrong outcome, wrong result or duplicate completion.
    rerun: tasks that lost an attempt with their worker.
    """

    total: int
    completed: int
    dead_lettered: int
    rerun: int
    lost: int
    wrong: Sequence[str]

    @property
    def is_good(self) -> bool:
        return not self.lost and not self.wrong and self.completed + self.dead_lettered == self.total


def judge(job: Job, ended: Mapping[str, TaskInfo], expected: Mapping[str, Digest]) -> Verdict:
    """Check the finished tasks in `ended` against the locally computed digests in `expected`."""
    digested = {name: ended[handle.id] for name, handle in job.digests.items() if handle.id in ended}
    failed = [ended[handle.id] for handle in job.failing if handle.id in ended]
    timed_out = [ended[handle.id] for handle in job.endless if handle.id in ended]
    problems = [
        *(_digest_problem(name, task, job.digests[name], expected[name]) for name, task in digested.items()),
        *(_failure_problem(task, [Cause.ERROR] * FAILING_RUNS) for task in failed),
        *(_failure_problem(task, [Cause.TIMEOUT]) for task in timed_out),
    ]
    return Verdict(
        total=len(job.task_ids),
        completed=sum(task.succeeded for task in digested.values()),
        dead_lettered=sum(task.status == "dead_letter" for task in (*failed, *timed_out)),
        rerun=sum(bool(lost_workers(task)) for task in ended.values()),
        lost=len(job.task_ids) - len(ended),
        wrong=[problem for problem in problems if problem],
    )


def lost_workers(task: TaskInfo) -> set[str]:
    """Return the workers that died or disappeared while they held the task."""
    return {each.worker_id for each in task.attempts if each.cause in (Cause.CRASH, Cause.LEASE_LOST)}


def _digest_problem(name: str, task: TaskInfo, handle: Handle[Digest], expected: Digest) -> str:
    if not task.succeeded:
        return f"{name} is {task.status}: {task.state_reason}"
    if sum(attempt.cause == Cause.DONE for attempt in task.attempts) != 1:
        return f"{name} was completed other than once: {task.attempts}"
    found = handle.result(timeout=10)
    return "" if found == expected else f"{name} gave {found}, should have given {expected}"


def _failure_problem(task: TaskInfo, causes: Sequence[Cause]) -> str:
    found = [Cause(attempt.cause) for attempt in task.attempts]
    # Attempts lost with the killed worker do not count as failures.
    failures = [cause for cause in found if cause in (Cause.ERROR, Cause.TIMEOUT)]
    if task.status == "dead_letter" and failures == causes:
        return ""
    return f"{task.task_type} is {task.status} after {[cause.name for cause in found]}"
