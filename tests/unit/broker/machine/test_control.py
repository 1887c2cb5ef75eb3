"""Cancel, retry, delete, pause, import and wait reasons."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, imported, leased, spec, task_id
from tq.broker.engine.commit.codec import unpack_attempt, unpack_metadata
from tq.broker.machine.commands import ChangeCapacity, DeleteTasks, ImportTasks, SetPause
from tq.broker.storage.keys import attempt_key, seq_key
from tq.broker.tables import Table
from tq.errors import BadRequest, InvalidStatus, TaskNotFound
from tq.messages import Changed, Done, Purged, TaskRef
from tq.model.retry import FIXED, RetryPolicy
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    IN_PROGRESS,
    PENDING,
    Cause,
    Counters,
)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


# ---------------------------------------------------------------- cancel


def test_waiting_task_is_cancelled_in_every_state_of_waiting(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, delay_ms=99), spec(3, dependencies=[1]), spec(4))
    scenario.cancel(1)
    scenario.open()
    scenario.settle(4, cause=Cause.ERROR)

    replies = [scenario.cancel(number).replies[0] for number in (2, 4)]

    assert replies == [TaskRef(task_id(2), CANCELLED), TaskRef(task_id(4), CANCELLED)]
    assert scenario.state(3) == DEAD_LETTER
    assert scenario.record(1).reason == "cancelled while it waited"


def test_running_task_is_cancelled_only_with_force(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))

    assert isinstance(scenario.cancel(1).replies[0], InvalidStatus)
    assert scenario.state(1) == IN_PROGRESS
    assert scenario.cancel(1, force=True).replies == [TaskRef(task_id(1), CANCELLED)]


def test_ended_or_unknown_task_is_not_cancelled(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.cancel(1)

    again, unknown = scenario.cancel(1).replies[0], scenario.cancel(2).replies[0]

    assert isinstance(again, InvalidStatus) and "ended as cancelled and cannot be cancelled" in again.text
    assert isinstance(unknown, TaskNotFound)


# ---------------------------------------------------------------- retry


def test_retry_resets_counters_and_keeps_history(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=0, retry=RetryPolicy(FIXED, 7)))
    scenario.settle(1, cause=Cause.ERROR, error="boom")

    reply = scenario.retry(1).replies[0]

    assert reply == TaskRef(task_id(1), PENDING)
    live = scenario.task(1)
    assert (live.state, live.attempts, live.counters) == (IN_PROGRESS, 2, Counters())
    assert len(scenario.node.rows.tables[Table.ATTEMPT]) == 1


def test_retry_may_raise_max_retries(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=0))
    scenario.settle(1, cause=Cause.ERROR)

    scenario.retry(1, 5)

    assert scenario.task(1).policy.max_retries == 5


def test_only_dead_letters_and_cancelled_tasks_can_be_retried(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open()
    scenario.settle(1)

    assert isinstance(scenario.retry(1).replies[0], InvalidStatus)
    assert isinstance(scenario.retry(2).replies[0], InvalidStatus)
    assert isinstance(scenario.retry(3).replies[0], TaskNotFound)
    assert scenario.state(1) == COMPLETED


def test_dependent_can_be_retried_only_after_its_failed_dependency(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1]))
    scenario.cancel(1)
    reply = scenario.retry(2).replies[0]
    assert isinstance(reply, InvalidStatus) and "retry that one first" in reply.text

    scenario.retry(1)
    assert scenario.retry(2).replies == [TaskRef(task_id(2), BLOCKED)]

    scenario.open()
    assert leased(scenario.settle(1)) == [2]


def test_retried_task_goes_to_the_back_of_the_queue(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.cancel(1)
    scenario.retry(1)

    assert leased(scenario.open(capacity=2)) == [2, 1]


def test_retry_clears_schedule_and_expiry(scenario: Scenario) -> None:
    scenario.submit(spec(1, delay_ms=5_000, expires_at_ms=scenario.now_ms + 9_000))
    scenario.cancel(1)

    scenario.retry(1)
    scenario.wait(10_000)

    assert scenario.state(1) == PENDING


def test_retried_task_ignores_its_old_timer(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))
    for _ in range(2):
        scenario.settle(1, cause=Cause.ERROR, delay_ms=100)
        scenario.cancel(1)
        scenario.retry(1)
    scenario.settle(1, cause=Cause.ERROR, delay_ms=100)

    assert leased(scenario.wait(100)) == [1]


# ---------------------------------------------------------------- forget


def test_deleted_task_leaves_nothing_behind(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, metadata={"a": "b"}, max_retries=1))
    scenario.settle(1, cause=Cause.ERROR, delay_ms=0)
    scenario.wait(0)
    scenario.settle(1, result=b"42")

    outcome = scenario.forget(1)

    assert outcome.replies == [Purged(1, False)]
    tables = scenario.node.rows.tables
    for table in (
        Table.ENDED,
        Table.PAYLOAD,
        Table.EXTRA,
        Table.RESULT,
        Table.ATTEMPT,
        Table.INDEX,
        Table.LIVE,
    ):
        assert tables[table] == {}
    assert scenario.machine.state.totals == [0] * 10


def test_live_and_unknown_tasks_are_skipped(scenario: Scenario) -> None:
    scenario.submit(spec(1))

    assert scenario.forget(1, 2).replies == [Purged(0, False)]
    assert scenario.state(1) == PENDING


def test_delete_skips_tasks_in_another_state(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.cancel(1)
    scenario.open()
    scenario.settle(2)

    assert scenario.apply(DeleteTasks((task_id(1), task_id(2)), CANCELLED)).replies == [Purged(1, False)]
    assert scenario.state(2) == COMPLETED


# ---------------------------------------------------------------- pause


def test_paused_queue_leases_nothing_until_it_is_resumed(scenario: Scenario) -> None:
    scenario.submit(spec(1, queue="a"), spec(2, queue="b"))
    scenario.apply(SetPause("a", True, "deploy"))
    assert leased(scenario.open(capacity=9, queues=("a", "b"))) == [2]
    scenario.submit(spec(3, queue="a", task_type="other"), spec(4, queue="a", priority=255))

    outcome = scenario.apply(SetPause("a", False, ""))

    assert outcome.replies == [Done()]
    assert leased(outcome) == [4, 1]


def test_queue_may_be_paused_before_it_has_tasks_and_running_ones_continue(scenario: Scenario) -> None:
    scenario.open(capacity=9)
    scenario.submit(spec(1))
    scenario.apply(SetPause("default", True, ""))

    scenario.submit(spec(2, queue="default"))
    scenario.settle(1)

    assert (scenario.state(1), scenario.state(2)) == (COMPLETED, PENDING)
    scenario.node = scenario.node.restart()
    assert scenario.wait_reason(2) == "queue 'default' is paused"


def test_resuming_what_is_not_paused_does_nothing(scenario: Scenario) -> None:
    scenario.submit(spec(1))

    assert scenario.apply(SetPause("default", False, "")).replies == [Done()]
    assert leased(scenario.open()) == [1]


# ---------------------------------------------------------------- why a task is not running


def test_pending_task_says_why_it_is_not_running(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    assert scenario.wait_reason(1) == "no connected worker serves type 'send' on queue 'default'"
    scenario.open(capacity=0)
    assert scenario.wait_reason(1) == (
        "the workers that serve type 'send' are disconnected or offer no slots, and may return"
    )
    scenario.apply(ChangeCapacity(b"w1", 1))
    assert scenario.wait_reason(2) == (
        "waiting for a free slot; in use: 1 slot of 1 worker that can run it; pending: 1 task of this type;"
        " to run more at once, add workers or raise their concurrency"
    )
    scenario.apply(SetPause("default", True, "deploy"))
    assert scenario.wait_reason(2) == "queue 'default' is paused: deploy"


def test_running_task_says_where_it_runs(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open()

    assert scenario.wait_reason(1) == "running on worker w1, attempt 1"


def test_scheduled_and_retrying_tasks_say_when(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, delay_ms=2_500))
    scenario.open()
    scenario.settle(1, cause=Cause.ERROR, delay_ms=500)

    # START_MS is 22:13:20.
    assert scenario.wait_reason(1) == "failed 1 of 4 times; next attempt at 2023-11-14 22:13:20 UTC"
    assert scenario.wait_reason(2) == "scheduled: due at 2023-11-14 22:13:22 UTC"


def test_blocked_task_names_what_it_waits_for(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 6)], spec(6, dependencies=[1, 2, 3, 4, 5]))
    scenario.open()
    named = ", ".join(f"00000000-0000-0000-0000-00000000000{number}" for number in (1, 2, 3))
    assert scenario.wait_reason(6) == f"waiting for {named} and 2 more to complete"

    scenario.settle(1)
    scenario.settle(2)

    named = ", ".join(f"00000000-0000-0000-0000-00000000000{number}" for number in (3, 4, 5))
    assert scenario.wait_reason(6) == f"waiting for {named} to complete"


# ---------------------------------------------------------------- counts


def test_waiting_counts_everything_that_neither_runs_nor_has_ended(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, delay_ms=99), spec(3, dependencies=[2]), spec(4), spec(5))
    scenario.open()
    scenario.settle(1, cause=Cause.ERROR)
    scenario.cancel(5)

    assert scenario.state(4) == IN_PROGRESS
    assert scenario.machine.state.waiting == 3


def test_tiers_count_pending_tasks_by_priority(scenario: Scenario) -> None:
    scenario.submit(*[spec(number, priority=number) for number in (0, 99, 100, 199, 200, 255)])
    assert scenario.machine.state.tiers == [2, 2, 2]

    scenario.open(capacity=3)

    assert scenario.machine.state.tiers == [2, 1, 0]


# ---------------------------------------------------------------- import


def test_import_keeps_state_times_and_failures(scenario: Scenario) -> None:
    ended_ms = scenario.now_ms - 5_000
    times = {"created_ms": ended_ms - 900, "started_ms": ended_ms - 30, "ended_ms": ended_ms}

    reply = scenario.import_tasks(
        imported(1, state=COMPLETED, payload=b"in", result=b"out", failures=1, worker_id="duck", **times),
        imported(2, failures=3, max_retries=2, error="it broke\nbadly", metadata={"a": "b"}, **times),
        imported(3, state=CANCELLED),
    )

    assert reply == Changed(3, 0, 0)
    done, dead, cancelled = (scenario.record(number) for number in (1, 2, 3))
    assert (done.created_ms, done.started_ms, done.ended_ms) == tuple(times.values())
    assert (done.state, done.attempts, done.counters, done.worker_id) == (COMPLETED, 2, Counters(1), "duck")
    assert (dead.state, dead.attempts, dead.reason) == (DEAD_LETTER, 3, "it broke")
    assert (cancelled.state, cancelled.attempts, cancelled.ended_ms) == (CANCELLED, 0, scenario.now_ms)
    tables = scenario.node.rows.tables
    assert tables[Table.RESULT] == {seq_key(done.seq): b"out"}
    assert tables[Table.PAYLOAD][seq_key(done.seq)] == b"in"
    assert unpack_metadata(tables[Table.EXTRA][seq_key(dead.seq)]) == {"a": "b"}
    attempts = {key: unpack_attempt(row).error for key, row in tables[Table.ATTEMPT].items()}
    assert attempts == {attempt_key(dead.seq, 3): "it broke\nbadly"}


def test_imported_task_can_be_delivered_before_the_store_has_its_rows(scenario: Scenario) -> None:
    outcome = scenario.apply(ImportTasks((imported(1, payload=b"in", metadata={"a": "b"}),)))

    seq = scenario.record(1).seq
    assert (outcome.payloads, outcome.metadata) == ({seq: b"in"}, {seq: {"a": "b"}})


def test_task_that_exists_is_not_imported_whatever_it_is(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.cancel(2)
    scenario.import_tasks(imported(3))

    assert scenario.import_tasks(imported(1), imported(2), imported(3), imported(4), imported(4)) == Changed(
        1, 4, 0
    )
    assert [scenario.state(number) for number in (1, 2, 3)] == [PENDING, CANCELLED, DEAD_LETTER]


def test_future_import_times_are_clamped_to_now(scenario: Scenario) -> None:
    late = scenario.now_ms + 60_000

    scenario.import_tasks(imported(1, failures=1, created_ms=late, started_ms=late, ended_ms=late))

    record = scenario.record(1)
    assert (record.created_ms, record.started_ms, record.ended_ms) == (scenario.now_ms,) * 3


def test_imported_dead_letter_is_retried_like_one_of_its_own(scenario: Scenario) -> None:
    scenario.import_tasks(imported(1, failures=4, queue="mail"))

    assert scenario.retry(1).replies == [TaskRef(task_id(1), PENDING)]
    assert leased(scenario.open(queues=("mail",))) == [1]
    scenario.settle(1)
    assert scenario.state(1) == COMPLETED


def test_deleted_import_leaves_nothing_behind(scenario: Scenario) -> None:
    scenario.import_tasks(
        imported(1, failures=4, error="no", metadata={"a": "b"}), imported(2, state=COMPLETED, result=b"r")
    )

    assert scenario.forget(1, 2).replies == [Purged(2, False)]
    tables = scenario.node.rows.tables
    for table in (Table.PAYLOAD, Table.RESULT, Table.EXTRA, Table.ATTEMPT, Table.ENDED, Table.INDEX):
        assert not tables[table], table


def test_import_that_would_make_too_many_queue_types_is_refused_whole(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tq.broker.machine.handlers.submit.QUEUE_TYPES_MAX", 1)

    assert isinstance(scenario.import_tasks(imported(1), imported(2, task_type="other")), BadRequest)
    assert scenario.machine.state.totals[DEAD_LETTER] == 0
