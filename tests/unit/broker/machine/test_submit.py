"""Submitting: idempotence, all or none, unique keys, schedules, expiry."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec, task_id
from tq.broker.machine.commands import CancelTask, DeleteTasks, RetryTask, SubmitTasks
from tq.broker.machine.handlers import submit
from tq.errors import BadRequest, InvalidStatus
from tq.messages import Existing, Submitted
from tq.model.ids import to_text
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    SCHEDULED,
    Cause,
)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


def test_submitted_task_waits_and_its_payload_is_kept(scenario: Scenario) -> None:
    outcome = scenario.apply(SubmitTasks((spec(1),)))

    assert outcome.replies == [Submitted(scenario.now_ms, bytes([PENDING]))]
    assert outcome.payloads == {scenario.task(1).seq: b"payload"}
    assert scenario.state(1) == PENDING


def test_same_id_again_returns_the_task_that_exists(scenario: Scenario) -> None:
    created_ms = scenario.now_ms
    scenario.submit(spec(1, priority=7))
    scenario.now_ms += 50

    reply = scenario.submit(spec(1, priority=200), spec(2))

    assert reply == Submitted(
        scenario.now_ms, bytes([PENDING, PENDING]), (Existing(0, task_id(1), created_ms),)
    )
    assert scenario.task(1).policy.priority == 7


def test_id_of_an_ended_task_returns_the_ended_task(scenario: Scenario) -> None:
    created_ms = scenario.now_ms
    scenario.submit(spec(1))
    scenario.cancel(1)

    reply = scenario.submit(spec(1))

    assert reply == Submitted(scenario.now_ms, bytes([CANCELLED]), (Existing(0, task_id(1), created_ms),))


def test_same_id_twice_in_a_batch_is_one_task(scenario: Scenario) -> None:
    reply = scenario.submit(spec(1), spec(1))

    assert isinstance(reply, Submitted) and [one.position for one in reply.existing] == [1]
    assert scenario.machine.state.totals[PENDING] == 1


def test_unknown_dependency_refuses_the_whole_batch(scenario: Scenario) -> None:
    reply = scenario.submit(spec(1), spec(2, dependencies=[9]))

    assert isinstance(reply, BadRequest) and "tasks[1].dependencies" in reply.text
    assert not scenario.machine.state.live_tasks


def test_dependency_that_comes_later_in_the_batch_is_refused(scenario: Scenario) -> None:
    assert isinstance(scenario.submit(spec(1, dependencies=[2]), spec(2)), BadRequest)
    assert isinstance(scenario.submit(spec(1, dependencies=[1])), BadRequest)


def test_task_sent_again_is_not_refused_for_a_dependency_purged_since(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2, dependencies=[1]))
    scenario.open(capacity=1)
    scenario.settle(1)
    scenario.forget(1)

    reply = scenario.submit(spec(2, dependencies=[1]))

    assert isinstance(reply, Submitted) and len(reply.existing) == 1


def test_more_queue_types_than_the_limit_are_refused(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submit, "QUEUE_TYPES_MAX", 2)

    assert isinstance(scenario.submit(spec(1, queue="a"), spec(2, queue="a"), spec(3, queue="b")), Submitted)
    assert isinstance(scenario.submit(spec(4, queue="a"), spec(5, queue="b")), Submitted)
    reply = scenario.submit(spec(6, queue="a"), spec(7, queue="c"))

    assert isinstance(reply, BadRequest) and "2 is the limit" in reply.text
    assert len(scenario.machine.state.queue_types) == 2


# ---------------------------------------------------------------- unique keys


def test_unique_key_returns_the_live_task_that_owns_it(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k"))

    reply = scenario.submit(spec(2, unique_key="k"))

    assert isinstance(reply, Submitted) and reply.existing[0].task_id == task_id(1)
    assert task_id(2) not in scenario.machine.state.live_tasks


def test_unique_key_without_ttl_is_free_when_its_task_has_ended(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k"))
    scenario.cancel(1)

    scenario.submit(spec(2, unique_key="k"))

    assert scenario.state(2) == PENDING


def test_unique_key_with_ttl_outlives_its_task_until_the_ttl_has_passed(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=1_000))
    scenario.cancel(1)
    scenario.wait(999)
    reply = scenario.submit(spec(2, unique_key="k"))
    assert isinstance(reply, Submitted) and reply.states == bytes([CANCELLED])

    scenario.wait(1)

    assert not scenario.machine.state.unique
    scenario.submit(spec(2, unique_key="k"))
    assert scenario.state(2) == PENDING


def test_unique_key_past_its_ttl_is_free_before_a_tick_says_so(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=1_000))
    scenario.cancel(1)
    scenario.now_ms += 1_000

    scenario.submit(spec(2, unique_key="k"))

    assert scenario.state(2) == PENDING
    scenario.wait(1)
    assert scenario.machine.state.unique["k"].task_id == task_id(2)


def test_dependency_on_a_task_that_a_unique_key_replaced_is_on_the_task_that_exists(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1, unique_key="k"))

    scenario.submit(spec(2, unique_key="k"), spec(3, dependencies=[2]), spec(2), spec(4, dependencies=[2]))

    assert scenario.task(3).extras.dependencies == (task_id(1),)  # type: ignore[union-attr]
    assert scenario.task(4).extras.dependencies == (task_id(2),)  # type: ignore[union-attr]
    assert scenario.state(3) == BLOCKED


def test_task_retried_holds_its_unique_key_again(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k"))
    scenario.cancel(1)
    scenario.retry(1)

    reply = scenario.submit(spec(2, unique_key="k"))

    assert isinstance(reply, Submitted) and reply.existing[0].task_id == task_id(1)


def test_task_retried_within_its_ttl_keeps_the_key_until_it_has_ended_and_the_ttl_passed(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=1_000))
    scenario.cancel(1)
    scenario.retry(1)
    scenario.wait(2_000)
    assert "k" in scenario.machine.state.unique

    scenario.cancel(1)

    assert not scenario.machine.state.unique


def test_retry_is_rejected_while_another_live_task_owns_the_key(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k"))
    scenario.cancel(1)
    scenario.submit(spec(2, unique_key="k"))

    [refused] = scenario.retry(1).replies

    assert isinstance(refused, InvalidStatus)
    assert "'k'" in refused.text and to_text(task_id(2)) in refused.text and "is pending" in refused.text
    assert scenario.state(1) == CANCELLED
    scenario.cancel(2)
    assert scenario.retry(1).replies == [(task_id(1), PENDING)]
    assert scenario.machine.state.unique["k"].task_id == task_id(1)


def test_retry_is_rejected_during_the_ttl_of_another_owner(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1, unique_key="k"))
    scenario.cancel(1)
    scenario.submit(spec(2, unique_key="k", unique_ttl_ms=1_000))
    scenario.cancel(2)

    [refused] = scenario.retry(1).replies

    assert isinstance(refused, InvalidStatus) and "time-to-live" in refused.text
    scenario.wait(1_000)
    assert scenario.retry(1).replies == [(task_id(1), PENDING)]


def test_key_of_a_deleted_task_is_free(scenario: Scenario) -> None:
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=60_000))
    scenario.cancel(1)
    scenario.forget(1)
    scenario.submit(spec(1))

    scenario.submit(spec(2, unique_key="k"))

    assert scenario.state(2) == PENDING
    assert scenario.machine.state.unique["k"].task_id == task_id(2)


# ---------------------------------------------------------------- schedules and expiry


def test_scheduled_task_is_leased_at_its_time_and_not_before(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, schedule_at_ms=scenario.now_ms + 1_000))
    assert scenario.machine.next_due_ms() == scenario.now_ms + 1_000

    assert leased(scenario.wait(999)) == []
    assert leased(scenario.wait(1)) == [1]


def test_delay_counts_from_the_brokers_clock(scenario: Scenario) -> None:
    scenario.submit(spec(1, delay_ms=500))

    assert scenario.task(1).due_ms == scenario.now_ms + 500
    assert scenario.state(1) == SCHEDULED


def test_schedule_in_the_past_is_at_once(scenario: Scenario) -> None:
    scenario.submit(spec(1, schedule_at_ms=1))

    assert scenario.state(1) == PENDING


def test_wall_clock_that_steps_back_does_not_turn_the_machine_back(scenario: Scenario) -> None:
    scenario.submit(spec(1, delay_ms=1_000))
    scenario.wait(1_000)
    clock_ms = scenario.machine.state.clock_ms
    scenario.now_ms -= 60_000

    scenario.submit(spec(2, delay_ms=1_000))

    assert scenario.machine.state.clock_ms == clock_ms
    assert scenario.task(2).due_ms == clock_ms + 1_000


def test_task_that_has_not_started_when_it_expires_ends_as_expired(scenario: Scenario) -> None:
    expires_ms = scenario.now_ms + 1_000
    scenario.submit(
        spec(1, expires_at_ms=expires_ms),
        spec(2, expires_at_ms=expires_ms, delay_ms=9_000),
        spec(3, expires_at_ms=expires_ms, dependencies=[1]),
    )

    scenario.wait(1_000)

    assert [scenario.state(number) for number in (1, 2)] == [EXPIRED, EXPIRED]
    assert scenario.state(3) == DEAD_LETTER
    assert scenario.record(1).reason == "it had not started when it expired"


def test_task_that_has_expired_already_is_taken_and_ends_as_expired(scenario: Scenario) -> None:
    reply = scenario.submit(spec(1, expires_at_ms=scenario.now_ms))

    assert isinstance(reply, Submitted) and reply.states == bytes([EXPIRED])


def test_task_that_has_started_does_not_expire(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1, expires_at_ms=scenario.now_ms + 1_000))

    scenario.wait(2_000)
    assert scenario.state(1) == IN_PROGRESS
    scenario.settle(1, cause=Cause.RELEASED)
    assert scenario.state(1) == IN_PROGRESS


# -------------------------------------------------------------- several commands for one task in one entry


def test_task_submitted_cancelled_retried_and_cancelled_in_one_entry_is_cancelled(scenario: Scenario) -> None:
    cancel, retry = CancelTask(task_id(1), False), RetryTask(task_id(1), -1)

    outcome = scenario.apply(SubmitTasks((spec(1),)), cancel, retry, cancel)

    assert not any(isinstance(reply, InvalidStatus) for reply in outcome.replies)
    assert scenario.state(1) == CANCELLED


def test_task_submitted_cancelled_deleted_and_submitted_in_one_entry_is_a_new_task(
    scenario: Scenario,
) -> None:
    submit_it = SubmitTasks((spec(1, metadata={"a": "b"}),))
    scenario.apply(submit_it, CancelTask(task_id(1), False), DeleteTasks((task_id(1), task_id(1))), submit_it)

    assert scenario.state(1) == PENDING
    assert scenario.machine.state.totals[CANCELLED] == 0
    scenario.open()
    scenario.settle(1)
    assert scenario.state(1) == COMPLETED


@pytest.mark.parametrize("again", [False, True])
def test_waiting_task_cancelled_and_retried_in_one_entry_leaves_no_old_row(
    scenario: Scenario, again: bool
) -> None:
    scenario.submit(spec(1, delay_ms=9_000))
    cancel, retry = CancelTask(task_id(1), False), RetryTask(task_id(1), -1)

    scenario.apply(cancel, retry, *([cancel] if again else []))

    assert scenario.state(1) == (CANCELLED if again else PENDING)
