"""Ticks: bounded, complete, and in an order every node agrees on."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, spec
from tq.broker.machine.commands import TICK_TASKS_MAX, Tick
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.handlers import tick
from tq.broker.machine.state import METER_MINUTES
from tq.broker.tables import Table
from tq.model.task import COMPLETED, IN_PROGRESS, PENDING, RETRYING, SCHEDULED, Cause


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


def test_tick_is_bounded_and_the_next_continues() -> None:
    scenario = Scenario()
    scenario.node.check_each = False
    scenario.submit(*[spec(number, delay_ms=1_000) for number in range(TICK_TASKS_MAX + 500)])

    scenario.wait(1_000)
    totals = scenario.machine.state.totals
    assert (totals[PENDING], totals[SCHEDULED]) == (TICK_TASKS_MAX, 500)
    assert scenario.machine.next_due_ms() == scenario.now_ms
    scenario.wait(0)

    assert (totals[PENDING], totals[SCHEDULED]) == (TICK_TASKS_MAX + 500, 0)
    assert scenario.machine.next_due_ms() is None


def test_bounded_tick_stops_at_the_same_task_after_a_restart(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tick, "TICK_TASKS_MAX", 4)
    scenario.submit(*[spec(number, timeout_ms=1_000, priority=number) for number in range(1, 4)])
    scenario.submit(
        spec(20, unique_key="a", unique_ttl_ms=50_000), spec(21, unique_key="b", unique_ttl_ms=50_000)
    )
    scenario.cancel(20)
    scenario.cancel(21)
    scenario.open(capacity=3)
    scenario.submit(*[spec(number, delay_ms=50_000) for number in range(10, 14)])
    second = scenario.node.restart()
    second.check_each = False

    for _ in range(4):
        scenario.wait(60_000)
        second.apply(len(scenario.log), scenario.now_ms, [Tick()])
        assert second.machine.digest() == scenario.machine.digest()

    assert scenario.machine.state.totals[SCHEDULED] == 0


def test_stale_key_timer_does_not_count_towards_the_limit(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tick, "TICK_TASKS_MAX", 1)
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=1_000), spec(2, delay_ms=1_000))
    scenario.cancel(1)
    scenario.retry(1)

    scenario.wait(1_000)

    assert scenario.state(2) == PENDING


def test_timer_of_a_unique_key_does_not_free_it_for_a_later_holder(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restarted node has no timer of the earlier holder, and must stop at the same task."""
    monkeypatch.setattr(tick, "TICK_TASKS_MAX", 1)
    scenario.submit(spec(1, unique_key="k", unique_ttl_ms=1_000))
    scenario.cancel(1)
    scenario.forget(1)
    scenario.submit(spec(2, unique_key="k", unique_ttl_ms=3_000), spec(3, delay_ms=2_000))
    scenario.cancel(2)
    second = scenario.node.restart()

    for _ in range(2):
        scenario.wait(4_000)
        second.apply(len(scenario.log), scenario.now_ms, [Tick()])
        assert second.machine.digest() == scenario.machine.digest()

    assert (scenario.state(3), scenario.machine.state.unique) == (PENDING, {})


def test_bounded_tick_leaves_leases_that_are_past_their_deadline_to_the_next(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tick, "TICK_TASKS_MAX", 2)
    scenario.open(capacity=9)
    scenario.submit(*[spec(number, timeout_ms=1_000) for number in range(1, 4)])
    scenario.now_ms += 1_000
    scenario.submit(spec(4, timeout_ms=1_000), spec(5, delay_ms=1))

    scenario.wait(60_000)
    assert [scenario.state(number) for number in (1, 2, 3, 4, 5)] == [
        RETRYING,
        RETRYING,
        *[IN_PROGRESS] * 2,
        SCHEDULED,
    ]
    assert leased(scenario.wait(0)) == []
    assert scenario.state(4) == RETRYING

    assert leased(scenario.wait(0)) == [5]


def test_due_tasks_become_ready_in_the_order_they_fell_due(scenario: Scenario) -> None:
    scenario.submit(
        spec(1, delay_ms=300), spec(2, delay_ms=100), spec(3, delay_ms=200), spec(4, delay_ms=100)
    )
    scenario.wait(1_000)

    assert leased(scenario.open(capacity=9)) == [2, 4, 3, 1]


def test_next_due_is_the_earliest_of_waits_and_leases(scenario: Scenario) -> None:
    assert scenario.machine.next_due_ms() is None
    scenario.open(capacity=2)
    scenario.submit(spec(1, timeout_ms=1_000))
    lease_ms = scenario.machine.next_due_ms()
    assert lease_ms is not None and lease_ms > scenario.now_ms

    scenario.submit(spec(2, delay_ms=10))
    assert scenario.machine.next_due_ms() == scenario.now_ms + 10
    scenario.cancel(2)
    assert scenario.machine.next_due_ms() == lease_ms
    scenario.settle(1)
    assert scenario.machine.next_due_ms() is None


def test_meter_counts_what_ended_minute_by_minute_and_keeps_an_hour(scenario: Scenario) -> None:
    scenario.open()
    for number in range(METER_MINUTES + 5):
        scenario.submit(spec(number, max_retries=0))
        scenario.now_ms += 250
        scenario.settle(number, cause=Cause.DONE if number % 2 else Cause.ERROR)
        scenario.now_ms += MINUTE_MS - 250

    meter = scenario.machine.state.meter
    assert len(meter) == METER_MINUTES == len(scenario.node.rows.tables[Table.METER])
    assert {tuple(one) for one in meter.values()} == {(1, 0, 250), (0, 1, 0)}


def test_stale_timer_does_not_affect_a_retried_task(scenario: Scenario) -> None:
    scenario.submit(spec(1, delay_ms=100))
    scenario.cancel(1)
    scenario.retry(1)
    scenario.open()

    scenario.wait(100)

    assert scenario.state(1) == IN_PROGRESS
    scenario.settle(1)
    assert scenario.state(1) == COMPLETED
