"""The journal of suspended runs, manual retries and discarded steps."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.engine.commit.codec import unpack_attempt
from tq.broker.machine.commands import DeleteTasks, RetryTask
from tq.broker.machine.timeline import DISCARDED_STEP, PARKED_RUN, RESTART, RETRY, SUSPENDED_RUN
from tq.broker.machine.workflows.rows import StepRecord, unpack
from tq.broker.machine.workflows.steps import with_child_outcome
from tq.broker.tables import KV_TABLE, Table
from tq.messages.workflows import CALL, COMPENSATION, DONE, SLEEP, TIMED_OUT
from tq.model.limits import RESTART_STEPS_KEPT_MAX, TIMELINE_RECORDS_MAX
from tq.model.task import Cause


def journal(run):
    rows = sorted(run.node.rows.tables[KV_TABLE].items())
    return [unpack(row)[0] for key, row in rows if key.startswith(b"\xffj")]


def test_automatic_retries_write_no_journal():
    run = Workflows()
    run.submit(spec(1))
    run.settle(1, cause=Cause.ERROR, delay_ms=10)
    run.wait(10)
    run.finish(1)

    assert not run.node.rows.tables[KV_TABLE]
    assert run.record(1).extras is None


@pytest.mark.parametrize(("version", "kinds"), [(2, []), (3, [SUSPENDED_RUN, RETRY])])
def test_the_journal_and_the_end_of_a_backoff_are_kept_from_version_3(version, kinds):
    run = Workflows(version=version)
    run.submit(spec(1))
    run.settle(1, cause=Cause.ERROR, delay_ms=10)
    (row,) = run.node.rows.tables[Table.ATTEMPT].values()
    assert unpack_attempt(row).due_ms == (run.now_ms + 10 if version == 3 else 0)
    run.wait(10)
    run.wait_for(1, SLEEP, "nap", 10)
    run.suspend(1)
    run.wait(10)
    run.fail(1)
    run.apply(RetryTask(task_id(1), -1))

    assert journal(run) == kinds
    assert run.node.restart().machine.state.live_tasks[task_id(1)].extras.timeline_records == len(kinds)


def test_the_journal_is_bounded_and_is_deleted_with_its_task():
    run = Workflows()
    run.submit(spec(1))
    for _ in range(TIMELINE_RECORDS_MAX + 3):
        run.fail(1)
        run.apply(RetryTask(task_id(1), -1))
    assert len(journal(run)) == TIMELINE_RECORDS_MAX

    run.finish(1)
    run.apply(DeleteTasks((task_id(1),)))
    assert run.is_empty()


def test_a_restart_keeps_only_the_latest_steps():
    run = Workflows()
    run.submit(spec(1))
    for number in range(RESTART_STEPS_KEPT_MAX + 3):
        run.save(1, f"step {number}")
    run.fail(1)
    run.restart(1)
    run.drain_agenda()

    assert journal(run) == [RESTART, *[DISCARDED_STEP] * RESTART_STEPS_KEPT_MAX]


def test_a_step_takes_the_outcome_of_its_child_unless_it_has_one():
    run = Workflows()
    run.submit(spec(1), spec(2))
    run.finish(1)
    run.fail(2)
    call, compensation = StepRecord(CALL, "c", 1, 5), StepRecord(COMPENSATION, "c", 1, 5)
    timed_out = call._replace(state=TIMED_OUT)

    assert with_child_outcome(call, run.record(1)).state == DONE
    assert with_child_outcome(call, run.record(2)).error == run.record(2).reason
    assert with_child_outcome(compensation, run.record(1)).created_ms == run.record(1).created_ms
    assert with_child_outcome(timed_out, run.record(1)) == timed_out


@pytest.mark.parametrize(("version", "kinds"), [(8, []), (9, [PARKED_RUN, PARKED_RUN])])
def test_each_new_reason_for_parking_is_kept_from_version_9(version, kinds):
    run = Workflows(version=version)
    run.submit(spec(1))
    for reason in ("first", "first", "second"):
        run.settle(1, cause=Cause.ERROR, park_reason=reason)
        run.wait(5_000)

    assert journal(run) == kinds
