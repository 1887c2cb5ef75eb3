"""Random workflows under faults. `make sim` runs them with every seed."""

from collections import Counter

import pytest

from tests.sim import called_off
from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import Options, Schedule, from_seed
from tests.sim.seed_checks import KINDS, check
from tq.broker.engine import dispatcher
from tq.broker.engine.workflows.reader import WorkflowReader
from tq.broker.machine import exhaustion, references
from tq.broker.machine.handlers import settle
from tq.broker.machine.workflows import cleanup, handled_failures, published, resume
from tq.broker.machine.workflows.rows import PublishedIndex
from tq.messages import StepPage


def schedule(seed):
    return from_seed(seed, seconds=10.0, kinds=KINDS).with_workflows()


def test_seeds_violate_no_invariant():
    counts = Counter()
    for seed in (2, 5):
        report = run(schedule(seed), HARDENED)
        check(report)
        counts += report.counts

    assert counts["workflows"] > 8
    assert counts["suspensions"] > 5
    assert counts["compensations"] > 0
    assert counts["emitted values"] > 0
    assert counts["selects"] > 0
    assert counts["waits across versions"] > 0


def test_checker_notices_lost_inputs_and_steps(monkeypatch):
    monkeypatch.setattr(dispatcher, "delivered_payload", lambda task_id, member, payload, result_of: payload)
    monkeypatch.setattr(WorkflowReader, "_replay_page", lambda *_, **__: StepPage((), 0))

    expected = {"I22 wrong input", "I23 wrong result", "I24 saved step ran again"}
    report = run(Schedule(1, Options(seconds=5.0, workflow_rate=4.0), ()), HARDENED, until=expected)

    assert expected <= set(report.kinds)


DEPLOYS = Schedule(1, Options(seconds=12.0, workflow_rate=4.0), ())


def test_bad_deploys_and_replays_violate_no_invariant():
    report = run(DEPLOYS, HARDENED)

    check(report)
    assert report.counts["parkings"] and report.counts["replays"] and report.counts["failed steps"]
    assert (
        report.counts["continuations"] and report.counts["retries from a step"] and report.counts["answers"]
    )
    assert report.counts["exhausted tasks"] and report.counts["published values"]
    assert report.counts["warm outcomes"] and report.counts["holds without an outcome"]


def test_checker_notices_a_deploy_that_fails_tasks(monkeypatch):
    monkeypatch.setattr(settle, "PARKING_VERSION", 99)
    monkeypatch.setattr(exhaustion, "EXHAUSTION_VERSION", 99)

    expected = {"I32 a deploy ended a task", "I32 a deploy used a retry", "I40 a bug ended a task"}
    assert expected <= set(run(DEPLOYS, HARDENED, until=expected).kinds)


def test_checker_notices_a_late_publish_that_is_applied(monkeypatch):
    monkeypatch.setattr(published, "PublishedIndex", lambda _, entries: PublishedIndex(entries=entries))

    expected = {"I42 a published value went back", "I43 a published value was lost"}
    assert expected <= set(run(DEPLOYS, HARDENED, until=expected).kinds)


@pytest.fixture
def many_runs(monkeypatch):
    """A test takes schedules until it has seen all that it looks for, and fails if they run out."""
    monkeypatch.setattr(called_off, "RUN_SHARE", 0.8)
    return (Schedule(seed, Options(seconds=16.0, workflow_rate=1.0), ()) for seed in range(1, 21))


def test_cancels_retries_and_purges_violate_no_invariant(many_runs):
    unseen = {"runs called off", "named children", "handled failures"}
    while unseen:
        report = run(next(many_runs), HARDENED)
        check(report)
        unseen -= set(+report.counts)


def test_checker_notices_the_old_rules_for_called_off_work(monkeypatch, many_runs):
    monkeypatch.setattr(resume, "CALLED_OFF_VERSION", 99)
    monkeypatch.setattr(cleanup, "ATTEMPTED_CHILDREN_VERSION", 99)
    monkeypatch.setattr(handled_failures, "HANDLED_FAILURES_VERSION", 99)
    monkeypatch.setattr(references, "KEPT_TASKS_VERSION", 99)

    expected = {
        "I48 a cancelled run was revived",
        "I48 live below a cancelled task",
        "I49 a child was not named",
        "I50 a handled failure awaits review",
        "I51 a sent task was deleted",
    }
    while expected:
        expected -= set(run(next(many_runs), HARDENED, until=expected).kinds)
