"""Attempt outcomes, retry accounting and lease deadlines."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, codes, leased, revoked, spec, task_id
from tq.broker.engine.commit.codec import unpack_attempt
from tq.broker.machine.commands import (
    ChangeCapacity,
    ExtendLeases,
    SettleTasks,
)
from tq.broker.machine.effects import RevokeLease
from tq.broker.tables import Table
from tq.messages import SETTLED_LEASE_LOST, SETTLED_OK, SettleItem
from tq.model.retry import CUSTOM, FIXED, LINEAR, RetryPolicy
from tq.model.task import (
    ATTEMPTS_SHOWN_MAX,
    CANCELLED,
    COMPLETED,
    CRASH_LIMIT,
    DEAD_LETTER,
    IN_PROGRESS,
    LEASE_SLACK_MS,
    PENDING,
    RETRYING,
    SCHEDULED,
    Attempt,
    Cause,
    Counters,
)

AT_ONCE = RetryPolicy(FIXED, 0)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


# ---------------------------------------------------------------- settling


def test_done_completes_and_keeps_the_result(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))
    token = scenario.token(1)
    scenario.now_ms += 40

    outcome = scenario.settle(1, result=b"42")

    assert codes(outcome) == [SETTLED_OK]
    record = scenario.record(1)
    assert (record.state, record.worker_id, record.token, record.attempts) == (COMPLETED, "w1", token, 1)
    assert record.ended_ms - record.started_ms == 40
    assert list(scenario.node.rows.tables[Table.RESULT].values()) == [b"42"]


def test_late_settle_after_the_lease_moved_changes_nothing_and_says_lease_lost(scenario: Scenario) -> None:
    scenario.open("w1")
    scenario.submit(spec(1))
    token = scenario.token(1)
    scenario.close("w1")
    scenario.open("w2")
    scenario.open("w1")

    outcome = scenario.settle_late(1, token)

    assert codes(outcome) == [SETTLED_LEASE_LOST]
    assert scenario.state(1) == IN_PROGRESS and scenario.machine.state.sessions[b"w2"].held == {
        task_id(1): scenario.token(1)
    }


def test_settling_twice_in_one_frame_counts_once(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))
    item = SettleItem(task_id(1), scenario.token(1))

    outcome = scenario.apply(SettleTasks(b"w1", (item, item)))

    assert codes(outcome) == [SETTLED_OK, SETTLED_LEASE_LOST]
    assert scenario.machine.state.totals[COMPLETED] == 1


def test_executions_by_error_are_max_retries_plus_one(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=2, retry=AT_ONCE))
    for _ in range(2):
        scenario.settle(1, cause=Cause.ERROR, error="Traceback\nValueError: no")
        assert scenario.state(1) == RETRYING
        scenario.wait(0)

    scenario.settle(1, cause=Cause.TIMEOUT)

    record = scenario.record(1)
    assert (record.state, record.attempts, record.counters) == (
        DEAD_LETTER,
        3,
        Counters(errors=2, timeouts=1),
    )
    assert record.reason == "failed 3 of 3 times; the last time: no text"


def test_failed_attempt_waits_as_the_policy_says(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, retry=RetryPolicy(CUSTOM, jitter_permille=0, delays_ms=(700, 900))))
    scenario.settle(1, cause=Cause.ERROR)
    assert scenario.task(1).due_ms == scenario.now_ms + 700

    assert leased(scenario.wait(699)) == []
    assert leased(scenario.wait(1)) == [1]
    scenario.settle(1, cause=Cause.ERROR)
    assert scenario.task(1).due_ms == scenario.now_ms + 900


def test_handler_may_choose_the_delay_of_its_retry(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))

    scenario.settle(1, cause=Cause.ERROR, delay_ms=123)

    assert (scenario.state(1), scenario.task(1).due_ms) == (RETRYING, scenario.now_ms + 123)


def test_fatal_goes_to_dead_letter_at_once(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=9))

    scenario.settle(1, cause=Cause.FATAL, error="no such account")

    assert (scenario.state(1), scenario.record(1).reason) == (DEAD_LETTER, "fatal: no such account")


def test_snooze_costs_nothing(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=0))

    for _ in range(5):
        scenario.settle(1, cause=Cause.SNOOZED, delay_ms=10)
        assert scenario.state(1) == SCHEDULED
        assert leased(scenario.wait(10)) == [1]

    assert scenario.task(1).counters == Counters(snoozes=5)


def test_snooze_without_a_delay_waits_as_the_policy_says(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, retry=RetryPolicy(LINEAR, 300, jitter_permille=0)))

    scenario.settle(1, cause=Cause.SNOOZED)

    assert scenario.task(1).due_ms == scenario.now_ms + 300


def test_released_task_keeps_its_position_and_its_retries(scenario: Scenario) -> None:
    scenario.submit(spec(1, max_retries=0), spec(2))
    scenario.open()
    scenario.apply(ChangeCapacity(b"w1", 0))
    scenario.settle(1, cause=Cause.RELEASED)
    assert scenario.state(1) == PENDING

    assert leased(scenario.open("w2")) == [1]
    assert scenario.task(1).counters == Counters(releases=1)


def test_task_that_takes_workers_down_is_quarantined_at_the_crash_limit(scenario: Scenario) -> None:
    scenario.submit(spec(1, max_retries=99))
    scenario.open()
    for _ in range(CRASH_LIMIT - 1):
        outcome = scenario.settle(1, cause=Cause.CRASH)
        assert leased(outcome) == [1]

    scenario.settle(1, cause=Cause.CRASH, error="killed by signal 9")

    assert scenario.state(1) == DEAD_LETTER
    assert (
        scenario.record(1).reason
        == "it crashed or lost its worker 3 times; the last time: killed by signal 9"
    )


def test_crashes_do_not_spend_retries(scenario: Scenario) -> None:
    scenario.submit(spec(1, max_retries=0))
    scenario.open()
    scenario.settle(1, cause=Cause.CRASH)
    scenario.settle(1, cause=Cause.CRASH)

    scenario.settle(1)

    assert (scenario.state(1), scenario.record(1).counters) == (COMPLETED, Counters(crashes=2))


def test_attempt_that_says_cancelled_ends_the_task_as_cancelled(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))

    scenario.settle(1, cause=Cause.CANCELLED)

    assert (scenario.state(1), scenario.record(1).reason) == (CANCELLED, "cancelled by its handler")


def test_attempts_are_kept_with_their_worker_cause_and_error(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, retry=AT_ONCE))
    started_ms, token = scenario.now_ms, scenario.token(1)
    scenario.now_ms += 5
    scenario.settle(1, cause=Cause.ERROR, error="boom")

    rows = [unpack_attempt(row) for row in scenario.node.rows.tables[Table.ATTEMPT].values()]

    assert rows == [Attempt(1, "w1", token, started_ms, started_ms + 5, Cause.ERROR, "boom")]


def test_only_the_latest_attempts_of_an_endless_task_are_kept(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))

    for _ in range(ATTEMPTS_SHOWN_MAX + 20):
        scenario.settle(1, cause=Cause.RELEASED)

    assert len(scenario.node.rows.tables[Table.ATTEMPT]) == ATTEMPTS_SHOWN_MAX
    scenario.settle(1)
    scenario.forget(1)
    assert not scenario.node.rows.tables[Table.ATTEMPT]


# ---------------------------------------------------------------- deadlines


def test_expired_lease_returns_task_to_its_queue_and_notifies_the_worker(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, timeout_ms=1_000, retry=AT_ONCE))
    token = scenario.token(1)
    assert scenario.machine.next_due_ms() == scenario.now_ms + 1_000 + LEASE_SLACK_MS + 1_000
    scenario.wait(1_000 + LEASE_SLACK_MS)
    assert scenario.state(1) == IN_PROGRESS

    outcome = scenario.wait(1_000)

    assert revoked(outcome) == [RevokeLease(b"w1", task_id(1), token, "timeout")]
    assert scenario.state(1) == PENDING
    assert scenario.task(1).counters == Counters(timeouts=1)


def test_slot_of_an_expired_lease_is_free_only_when_its_worker_settles(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, timeout_ms=1_000), spec(2))
    token = scenario.token(1)
    assert leased(scenario.wait(60_000)) == []

    outcome = scenario.settle_late(1, token)

    assert codes(outcome) == [SETTLED_LEASE_LOST]
    assert leased(outcome) == [2]


def test_extended_lease_lives_until_its_new_deadline(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, timeout_ms=1_000))
    lease = (task_id(1), scenario.token(1))

    outcome = scenario.apply(ExtendLeases(b"w1", ((*lease, 60_000), (task_id(9), 1, 1), (*lease, 60_000))))

    assert codes(outcome) == [SETTLED_OK, SETTLED_LEASE_LOST, SETTLED_OK]
    scenario.wait(60_000)
    assert scenario.state(1) == IN_PROGRESS
    scenario.wait(1_000)
    assert scenario.state(1) == RETRYING


def test_lease_of_another_session_cannot_be_extended(scenario: Scenario) -> None:
    scenario.open()
    scenario.open("w2", capacity=0)
    scenario.submit(spec(1))

    outcome = scenario.apply(ExtendLeases(b"w2", ((task_id(1), scenario.token(1), 1),)))

    assert codes(outcome) == [SETTLED_LEASE_LOST]


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (
            "ran longer than its time limit of 1 s\n\nasyncio.exceptions.CancelledError\n\nTraceback ...",
            "ran longer than its",
        ),
        ("Traceback (most recent call last):\n  File x\nValueError: bad", "ValueError: bad"),
        ("  \n", "no text"),
    ],
    ids=["headline first", "bare traceback", "nothing"],
)
def test_failure_reason_is_the_summary_line_of_the_error(scenario: Scenario, error: str, said: str) -> None:
    scenario.open()
    scenario.submit(spec(1, max_retries=0))
    scenario.settle(1, cause=Cause.TIMEOUT, error=error)
    assert f"the last time: {said}" in scenario.record(1).reason
