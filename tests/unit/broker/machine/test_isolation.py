"""A last attempt after crashes runs alone."""

import random

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, leased_to, open_command, spec, task_id
from tq.broker.machine import scheduler
from tq.broker.machine.commands import (
    ChangeCapacity,
    ClaimTasks,
    RaiseVersion,
    SetOverride,
    SetPause,
    SubmitTasks,
    UpdatePrefetch,
)
from tq.broker.machine.isolation import RESERVED_MS, TURN_MS_MAX
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, IN_PROGRESS, PENDING, SCHEDULED, Cause, FlowSpec

KINDS = pytest.mark.parametrize(
    "fields",
    [{}, {"flow": FlowSpec(concurrency=50, rate_count=1_000, rate_burst=1_000)}],
    ids=["plain", "keyed"],
)


def crashed_twice(*numbers, version=3, **fields):
    """Return a scenario with these tasks pending, and no worker."""
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.submit(*[spec(number, **fields) for number in numbers])
    it.open(capacity=len(numbers))
    it.settle(*numbers, cause=Cause.CRASH)
    it.apply(ChangeCapacity(b"w1", 0))
    it.settle(*numbers, cause=Cause.CRASH)
    it.close()
    return it


def reserved_beside_a_long_task(**fields):
    it = crashed_twice(1, **fields)
    it.submit(spec(2, priority=200, timeout_ms=86_400_000), spec(3))
    assert leased(it.open(capacity=4)) == [2]
    return it


@KINDS
def test_it_waits_for_the_other_tasks_and_no_new_one_starts(fields):
    it = reserved_beside_a_long_task(**fields)
    assert "must run alone; waiting for worker w1 to finish 1 other task, until" in it.wait_reason(1)
    assert "1 of 1 worker that can run it may start nothing" in it.wait_reason(3)
    assert leased(it.open(capacity=4, holds=((task_id(2), it.token(2)),))) == []
    it.node = it.node.restart()

    assert leased(it.settle(2)) == [1]
    assert it.wait_reason(1).endswith("lost its worker 2 times, so the worker starts no other task")
    assert leased(it.apply(UpdatePrefetch(b"w1", 5, ((task_id(1), it.token(1)),)))) == []

    assert leased(it.settle(1, cause=Cause.LEASE_LOST)) == [3]
    assert it.state(1) == DEAD_LETTER


def test_version_2_runs_it_beside_others():
    it = crashed_twice(1, version=2)
    it.submit(spec(2))
    assert leased(it.open(capacity=4)) == [1, 2]


def test_it_has_every_session_of_the_process_to_itself():
    it = crashed_twice(1)
    it.submit(spec(2, task_type="batch"))
    batches = open_command("batches", 9, task_types=("batch",))._replace(worker_id="w1")
    it.apply(batches)
    assert leased(it.open(capacity=4)) == []
    assert leased(it.apply(SubmitTasks((spec(3, task_type="batch"),)))) == []
    assert leased(it.settle(2)) == [1]
    assert leased(it.close()) == [3]


def test_it_starts_beside_a_very_long_task_and_is_then_not_blamed_for_a_lost_worker():
    it = reserved_beside_a_long_task()
    assert leased(it.wait(RESERVED_MS + 1_000)) == [1]
    it.close()
    assert it.state(1) == PENDING and it.wait_reason(1).startswith("it crashed or lost its worker 3 times")

    assert leased(it.open(capacity=4)) == [2]
    assert leased(it.wait(RESERVED_MS + 1_000)) == []
    assert leased(it.wait(RESERVED_MS)) == [1]
    it.settle(1, cause=Cause.CRASH)
    assert it.record(1).reason.startswith("it crashed or lost its worker 4 times")


@pytest.mark.parametrize(
    "interrupt",
    [
        lambda it: it.close(),
        lambda it: it.apply(ChangeCapacity(b"w1", 0)),
        lambda it: it.change(1, 0),
        lambda it: (it.apply(SetPause("default", True, "")), it.settle(2)),
    ],
    ids=["worker lost", "no capacity", "new priority", "queue paused"],
)
def test_an_interrupted_wait_is_not_an_attempt(interrupt):
    it = reserved_beside_a_long_task()
    interrupt(it)
    task = it.task(1)
    assert task.counters.crashes == 2 and not task.counters.leases_lost
    assert task.attempts == 2 + (task.state == IN_PROGRESS)


def test_a_waiting_task_is_cancelled_without_force_and_frees_its_worker():
    it = reserved_beside_a_long_task()
    assert leased(it.cancel(1)) == [3]
    assert it.state(1) == CANCELLED and it.record(1).attempts == 2


@KINDS
def test_half_of_the_workers_go_on_with_other_tasks(fields):
    it = crashed_twice(1, 2, **fields)
    it.submit(*[spec(number) for number in range(10, 20)])
    got = leased_to(it.apply(open_command("w1", 2), open_command("w2", 2)))
    assert sorted(got.values()) == [[1], [10, 11]]
    assert it.state(2) == SCHEDULED and "must run alone; waiting for its turn" in it.wait_reason(2)
    it.node = it.node.restart()

    it.wait(2 * TURN_MS_MAX)
    assert leased(it.settle(1)) == [2], "it has kept its place before the backlog"


def test_a_plain_task_awaits_its_turn_while_flow_control_is_in_use():
    it = crashed_twice(1, 2)
    it.apply(SetOverride("queue", "default", 100, 0, 1_000, 1))
    assert leased(it.apply(open_command("w1", 2), open_command("w2", 2))) == [1]
    assert it.state(2) == SCHEDULED


def test_an_entry_parks_a_bounded_number(monkeypatch):
    monkeypatch.setattr(scheduler, "TICK_TASKS_MAX", 1)
    it = crashed_twice(1, 2, 3)
    it.apply(open_command("w1", 2), open_command("w2", 2))
    assert [it.state(number) for number in (1, 2, 3)] == [IN_PROGRESS, SCHEDULED, PENDING]


@KINDS
def test_it_is_never_prefetched(fields):
    it = crashed_twice(1, **fields)
    it.submit(spec(2, priority=200))
    it.open()
    assert leased(it.apply(UpdatePrefetch(b"w1", 5))) == []


def test_a_session_that_claims_gets_it_at_once():
    it = crashed_twice(1)
    it.submit(spec(2))
    it.open(capacity=0)
    assert leased(it.apply(ClaimTasks(b"w1", 2))) == [1, 2]


@KINDS
@pytest.mark.parametrize(
    ("workers", "slots", "crash_after_s"), [(1, 4, 1), (1, 64, 20), (3, 4, 1), (4, 2, 20)]
)
def test_only_the_poison_task_is_dead_lettered_under_a_steady_backlog(fields, workers, slots, crash_after_s):
    """Workers die without a trace, so the broker cannot tell which task killed them."""
    it, rng = Scenario(), random.Random(1)
    it.node.check_each = False
    it.apply(RaiseVersion(3))
    it.submit(*[spec(number, **fields) for number in range(11)])
    it.apply(*[open_command(f"w{number}", slots) for number in range(workers)])
    poison, started = rng.randrange(11), {}
    for second in range(300):
        it.submit(spec(100 + second, **fields))
        for task in list(it.machine.state.live_tasks.values()):
            number, lease = int.from_bytes(task.task_id), task.lease
            if lease is None or "must run alone" in it.wait_reason(number):
                continue
            ran_s = second - started.setdefault((number, lease.token), second)
            if number == poison and ran_s >= crash_after_s:
                it.close(lease.worker_id)
                it.open(lease.worker_id, slots)
            elif number != poison and ran_s >= 8:
                it.settle(number)
        it.wait(1_000)
        if all(it.state(number) >= COMPLETED for number in range(11)):
            break
    it.machine.check()
    assert it.state(poison) == DEAD_LETTER and it.machine.state.totals[DEAD_LETTER] == 1
    assert [it.state(number) for number in range(11)].count(COMPLETED) == 10
