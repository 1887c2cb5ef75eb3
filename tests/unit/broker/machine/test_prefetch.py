"""Prefetched leases: who gets them, returning them, and blame when a worker dies."""

import pytest

from tests.unit.broker.machine.scenario import (
    Scenario,
    leased,
    leased_to,
    open_command,
    revoked,
    spec,
    task_id,
)
from tq.broker.machine.commands import ChangeCapacity, RaiseVersion, UpdatePrefetch
from tq.broker.machine.handlers.sessions import LAST_ATTEMPT_SUSPECTS_MAX
from tq.broker.machine.records import ISOLATED, PREFETCHED, STARTED
from tq.errors import LeaseLost
from tq.model.task import CRASH_LIMIT, DEAD_LETTER, EXPIRED, NO_COUNTERS, PENDING, Cause, lease_ms


class Prefetching(Scenario):
    def __init__(self, tasks=0, limit=2, **fields):
        super().__init__()
        self.apply(RaiseVersion(2))
        self.open(capacity=1)
        self.prefetch(limit)
        self.submit(*[spec(number, **fields) for number in range(1, tasks + 1)])

    def prefetch(self, limit, *, name="w1", started=(), returned=()):
        return self.apply(UpdatePrefetch(name.encode(), limit, self.leases(started), self.leases(returned)))

    def leases(self, numbers):
        return tuple((task_id(number), self.token(number)) for number in numbers)

    def modes(self, *numbers):
        return [getattr(self.task(number).lease, "mode", None) for number in numbers]


def test_a_session_holds_up_to_its_limit_beyond_its_slots():
    it = Prefetching(tasks=5)

    assert it.modes(1, 2, 3, 4) == [STARTED, PREFETCHED, PREFETCHED, None]
    assert "prefetched by worker w1" in it.wait_reason(2)
    it.node = it.node.restart()
    assert leased(it.settle(1)) == [4]


@pytest.mark.parametrize("queues", [("default",), ("default", "other")])
def test_free_slots_are_filled_before_any_worker_prefetches(queues):
    it = Prefetching()
    it.open("w2", capacity=2, queues=queues)
    it.prefetch(1, name="w2")

    it.submit(*map(spec, (1, 2, 3)))

    assert it.modes(1, 2, 3) == [STARTED] * 3


def test_a_returned_task_keeps_its_place_and_uses_nothing():
    it = Prefetching(tasks=4)

    assert leased(it.prefetch(0, returned=(3, 2))) == []

    assert (it.state(2), it.task(2).attempts, it.task(2).counters) == (PENDING, 0, NO_COUNTERS)
    assert leased(it.open("w2", capacity=3)) == [2, 3, 4]


def test_a_returned_task_can_still_expire():
    it = Prefetching()
    it.submit(spec(1), spec(2, expires_at_ms=it.now_ms + 50))
    it.wait(10)
    assert it.machine.next_due_ms() > it.now_ms + 50

    it.prefetch(0, returned=(2,))
    it.wait(40)

    assert it.state(2) == EXPIRED


def test_returning_a_cancelled_task_frees_its_place_and_duplicates_do_nothing():
    it = Prefetching(tasks=5)
    command = UpdatePrefetch(b"w1", None, it.leases([2]), it.leases([2]))
    it.cancel(2, force=True)

    assert [leased(it.apply(command)) for _ in range(2)] == [[4], []]


@pytest.mark.parametrize(("version", "mode"), [(2, STARTED), (3, PREFETCHED)])
def test_a_task_reported_as_waiting_becomes_prefetched_unless_it_has_also_started(version, mode):
    it = Prefetching(tasks=2)
    it.apply(RaiseVersion(version))

    it.apply(UpdatePrefetch(b"w1", None, started=it.leases([2]), waiting=it.leases([1, 2])))

    it.node = it.node.restart()
    assert it.modes(1, 2) == [mode, STARTED]


def test_a_closed_session_cannot_prefetch():
    assert isinstance(Prefetching().prefetch(1, name="unknown").replies[0], LeaseLost)


def test_a_session_without_slots_gets_nothing():
    it = Prefetching()
    it.apply(ChangeCapacity(b"w1", 0))

    it.submit(spec(1))

    assert it.state(1) == PENDING


def test_registering_again_confirms_listed_leases_redelivers_the_rest_and_resets_the_limit():
    it = Prefetching(tasks=5)

    outcome = it.open(holds=it.leases([1, 2]))

    assert leased(outcome) == [3]
    assert it.modes(2, 3) == [STARTED, PREFETCHED]
    assert leased(it.settle(1)) == []


def test_losing_the_worker_counts_only_for_tasks_known_to_have_started():
    it = Prefetching(tasks=3)
    it.prefetch(2, started=(2,))

    it.close()

    assert [(it.task(n).attempts, it.task(n).counters.leases_lost) for n in (1, 2, 3)] == [
        (1, 1),
        (1, 1),
        (0, 0),
    ]


def test_a_clean_shutdown_leaves_no_suspects():
    it = Prefetching(tasks=3)
    it.close(cause=Cause.RELEASED)

    assert leased(it.open(capacity=3)) == [1, 2, 3]


def test_suspects_start_one_at_a_time_per_worker_and_are_never_prefetched():
    it = Prefetching(tasks=4, limit=3)
    it.close()
    it.submit(spec(5))

    assert leased(it.open(capacity=2)) == [1]
    assert leased(it.prefetch(5)) == []
    it.node = it.node.restart()
    assert leased(it.prefetch(None, started=(1,))) == [2]
    assert it.modes(1, 2) == [STARTED, ISOLATED]
    assert leased(it.prefetch(None, started=(2,))) == []
    assert leased_to(it.open("w2", capacity=1)) == {"w2": [3]}
    assert leased(it.cancel(4)) == [5]


def test_only_the_task_that_kills_workers_is_dead_lettered():
    killer, it = 5, Prefetching(tasks=9, limit=8)
    crashes = 0
    while task_id(killer) in it.machine.state.live_tasks:
        held = [number for number in range(1, 10) if task_id(number) in it.machine.state.sessions[b"w1"].held]
        if killer in held:
            crashes += 1
            it.close()
            it.open(capacity=4)
            it.prefetch(8)
        else:
            it.settle(*held)

    assert (it.state(killer), crashes) == (DEAD_LETTER, CRASH_LIMIT + 1)
    assert [it.task(number).counters for number in range(6, 10)] == [NO_COUNTERS] * 4


@pytest.mark.parametrize(
    ("version", "count", "is_isolated"),
    [(2, 4, True), (1, 4, False), (2, LAST_ATTEMPT_SUSPECTS_MAX + 1, False)],
)
def test_the_last_attempt_is_isolated_without_prefetch_too(version, count, is_isolated):
    it = Scenario()
    if version > 1:
        it.apply(RaiseVersion(version))
    it.submit(*map(spec, range(1, count + 1)))
    for _ in range(CRASH_LIMIT - 1):
        assert len(leased(it.open(capacity=count))) == count
        it.close()

    assert len(leased(it.open(capacity=count))) == (1 if is_isolated else count)


def test_the_last_attempt_of_batch_items_is_isolated_however_many_there_are():
    it, count = Scenario(), LAST_ATTEMPT_SUSPECTS_MAX + 1
    it.apply(RaiseVersion(3))
    it.submit(*map(spec, range(1, count + 1)))
    register = open_command("w1", count)._replace(runs_batches=True)
    for _ in range(CRASH_LIMIT - 1):
        assert len(leased(it.apply(register))) == count
        it.node = it.node.restart()
        it.close()

    assert leased(it.apply(register)) == [1]


def test_an_unconfirmed_lease_that_expires_uses_no_timeout():
    it = Prefetching(limit=1)
    it.submit(spec(1), spec(2, timeout_ms=1_000))

    outcome = it.wait(lease_ms(1_000) + 1_000)

    assert [each.task_id for each in revoked(outcome)] == [task_id(2)]
    assert (it.state(2), it.task(2).attempts, it.task(2).counters) == (PENDING, 0, NO_COUNTERS)
