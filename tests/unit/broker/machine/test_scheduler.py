"""Scheduling: priority, FIFO order, fairness between sessions and groups, and cost."""

from collections import Counter

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, leased_to, open_command, spec, task_id
from tq.broker.machine import candidates, ready_queue, scheduler, timers
from tq.broker.machine.commands import CancelTask, ClaimTasks, CloseSession, SubmitTasks
from tq.model.task import EXPIRED, IN_PROGRESS, PENDING, Cause


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


@pytest.fixture
def big() -> Scenario:
    """A large scenario, which the test checks once at the end."""
    scenario = Scenario()
    scenario.node.check_each = False
    return scenario


def test_higher_priority_goes_first_whatever_came_first(scenario: Scenario) -> None:
    scenario.submit(*[spec(number, priority=number) for number in (1, 255, 100, 0, 101)])

    assert leased(scenario.open(capacity=9)) == [255, 101, 100, 1, 0]


def test_inside_a_priority_first_in_is_first_out_across_types_and_queues(scenario: Scenario) -> None:
    scenario.submit(
        spec(1, queue="a"), spec(2, queue="b"), spec(3, queue="a", task_type="pack"), spec(4, queue="b")
    )

    assert leased(scenario.open(capacity=9, queues=("a", "b"), task_types=("send", "pack"))) == [1, 2, 3, 4]


def test_higher_priority_that_arrives_later_is_found_among_many_queue_types(scenario: Scenario) -> None:
    queues = tuple(f"q{number}" for number in range(5))
    scenario.submit(*[spec(number, queue=f"q{number % 5}") for number in range(20)])
    scenario.open(queues=queues)

    scenario.submit(
        spec(90, queue="q3", priority=200), spec(91, queue="q4", priority=201), spec(92, queue="q9")
    )
    order = []
    running = 0
    for _ in range(21):
        running = leased(scenario.settle(running))[0]
        order.append(running)

    assert order == [91, 90, *range(1, 20)]


def test_queue_type_that_another_group_has_emptied_is_skipped(scenario: Scenario) -> None:
    scenario.submit(spec(1, queue="a"), spec(2, queue="a"), spec(3, queue="b"), spec(4, queue="c"))
    scenario.open("both", 1, queues=("a", "b", "c"))
    scenario.open("only", 1, queues=("a",))

    assert leased(scenario.settle(1)) == [3]
    assert leased(scenario.settle(3)) == [4]


def test_released_tasks_keep_their_position(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 7)])
    for name in ("a", "b", "c"):
        scenario.open(name)

    scenario.settle(2, cause=Cause.RELEASED, delay_ms=0, name="b")
    scenario.close("b")
    scenario.close("c")
    scenario.close("a")

    assert leased(scenario.open("d", capacity=9)) == [1, 2, 3, 4, 5, 6]


def test_released_task_that_is_cancelled_while_it_waits_is_skipped(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 6)])
    scenario.open(capacity=3)
    scenario.close()
    scenario.cancel(2)
    scenario.cancel(4)
    scenario.cancel(1)

    assert leased(scenario.open(capacity=9)) == [3, 5]


def test_released_task_of_the_only_queue_type_is_seen_again(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open("a")
    scenario.open("b", queues=("default", "other"))

    assert leased_to(scenario.close("a")) == {"b": [1]}


def test_tasks_of_one_entry_are_spread_over_the_free_sessions(scenario: Scenario) -> None:
    for name in ("a", "b", "c"):
        scenario.open(name, capacity=2)

    shares = leased_to(scenario.apply(SubmitTasks(tuple(spec(number) for number in range(6)))))

    assert {name: len(numbers) for name, numbers in shares.items()} == {"a": 2, "b": 2, "c": 2}


def test_single_tasks_are_spread_over_idle_sessions_in_the_long_run(scenario: Scenario) -> None:
    for name in ("a", "b", "c", "d"):
        scenario.open(name, capacity=2)
    shares: Counter[str] = Counter()
    for number in range(200):
        shares.update(leased_to(scenario.apply(SubmitTasks((spec(number),)))).keys())
        scenario.settle(number)

    assert all(35 <= share <= 65 for share in shares.values()), shares


def test_groups_that_serve_the_same_take_turns_at_going_first(scenario: Scenario) -> None:
    scenario.open("a", queues=("default",))
    scenario.open("b", queues=("default", "more"))
    shares: Counter[str] = Counter()
    for number in range(100):
        shares.update(leased_to(scenario.apply(SubmitTasks((spec(number),)))).keys())
        scenario.settle(number)

    assert all(35 <= share <= 65 for share in shares.values()), shares


def test_place_of_a_session_that_left_is_taken_by_the_next(scenario: Scenario) -> None:
    for name in ("a", "b", "c"):
        scenario.open(name)
    scenario.close("b")

    scenario.open("d")
    scenario.open("e")

    places = {key.decode(): one.position for key, one in scenario.machine.state.sessions.items()}
    assert places == {"a": 0, "c": 2, "d": 1, "e": 3}


# ---------------------------------------------------------------- cost


def test_stale_entries_of_a_bucket_do_not_leak(big: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ready_queue, "STALE_MIN", 50)
    big.submit(*[spec(number) for number in range(2_000)])
    big.open(capacity=100)
    big.close()
    for number in reversed(range(10, 1_990)):
        big.cancel(number)

    queue_type = big.machine.state.queue_types["default", "send"]

    standing = len(queue_type.buckets[150]) + len(queue_type.requeued[150])
    assert standing <= 20 + 51
    assert leased(big.open(capacity=99)) == [*range(10), *range(1_990, 2_000)]
    big.machine.check()


def test_stale_timers_do_not_leak(big: Scenario) -> None:
    big.submit(*[spec(number, delay_ms=10_000 + number) for number in range(500)])
    big.submit(*[spec(number, expires_at_ms=big.now_ms + 99_000) for number in range(500, 1_000)])
    big.open(capacity=1_000)

    big.apply(*[CancelTask(task_id(number), False) for number in range(490)])

    assert len(list(big.machine.state.timers.armed)) == 10
    big.machine.check()


def test_slots_of_deadlines_that_come_and_go_do_not_leak(
    big: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timers, "SECONDS_SPARE", 20)
    big.open(capacity=2)
    big.submit(spec(9_999, timeout_ms=1_000))
    for number in range(100):
        big.submit(spec(number))
        big.settle(number)

    assert len(big.machine.state.deadlines._seconds) <= 25
    assert big.machine.next_due_ms() == big.now_ms + 7_000


def test_ranks_of_queue_types_that_come_and_go_do_not_leak(
    big: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(candidates, "ENTRIES_SPARE", 20)
    big.open(capacity=0, task_types=())
    big.submit(spec(999, task_type="other"))
    for number in range(100):
        big.submit(spec(number))
        big.cancel(number)

    (group,) = big.machine.state.groups.values()
    (node,) = group.candidates.sources.values()
    assert len(node.heap) <= 23


@pytest.mark.bulk
def test_ten_thousand_queue_types_cost_a_lease_no_search(big: Scenario) -> None:
    queues = tuple(f"q{number}" for number in range(10_000))
    big.submit(*[spec(number, queue=queue) for number, queue in enumerate(queues)])
    calls = 0

    class Counting(ready_queue.ReadyQueue):
        __slots__ = ()

        def next_rank(self) -> int:
            nonlocal calls
            calls += 1
            return super().next_rank()

    for queue_type in big.machine.state.queue_types.values():
        queue_type.__class__ = Counting
    big.open(capacity=1, queues=queues)
    calls = 0
    for number in range(1_000):
        big.settle(number)

    assert calls <= 4 * 1_000


@pytest.mark.bulk
def test_requeuing_ten_thousand_tasks_needs_no_search(big: Scenario) -> None:
    big.submit(*[spec(number) for number in range(10_000)])
    names = [f"w{number}" for number in range(1_000)]
    big.apply(*[open_command(name, 10) for name in names])

    big.apply(*[CloseSession(name.encode(), Cause.RELEASED) for name in names])

    queue_type = big.machine.state.queue_types["default", "send"]
    assert len(queue_type.requeued[150]) == 10_000 and not queue_type.buckets[150]
    assert leased(big.open(capacity=10_000)) == list(range(10_000))


@pytest.mark.bulk
def test_ten_thousand_idle_sessions_are_not_scanned(big: Scenario) -> None:
    big.apply(*[open_command(f"w{number}", 1) for number in range(10_000)])
    group = big.machine.state.sessions[b"w0"].group
    assert len(group.members) == 10_000 and group.free.bit_count() == 10_000

    leases = [leased_to(big.apply(SubmitTasks((spec(number),)))) for number in range(100)]

    assert len({name for one in leases for name in one}) == 100
    assert group.free.bit_count() == 9_900
    big.close("w0")
    big.machine.check()


def test_expiry_at_lease_time_is_bounded_per_entry(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "TICK_TASKS_MAX", 2)
    scenario.submit(*[spec(number, expires_at_ms=scenario.now_ms + 10) for number in range(5)], spec(5))
    scenario.now_ms += 10
    assert leased(scenario.open()) == []
    assert (scenario.state(1), scenario.state(2)) == (EXPIRED, PENDING)

    scenario.node = scenario.node.restart()
    assert leased(scenario.apply(ClaimTasks(b"w1", 0))) == []
    assert leased(scenario.apply(ClaimTasks(b"w1", 0))) == [5]
    assert (scenario.state(4), scenario.state(5)) == (EXPIRED, IN_PROGRESS)


def test_session_without_task_types_serves_every_type_of_its_queues() -> None:
    it = Scenario()
    it.submit(spec(1, task_type="old"), spec(2, queue="other"))

    assert leased(it.open(capacity=5, task_types=())) == [1]
    it.node = it.node.restart()
    it.submit(spec(3, task_type="new"))

    assert [it.task(number).lease is not None for number in (2, 3)] == [False, True]
    it.close()
    assert not it.machine.state.groups


@pytest.mark.parametrize(
    ("queue", "served", "is_named"),
    [
        ("default", "pkg.tasks.f", True),
        ("other", "pkg.tasks.f", False),
        ("default", "mytasks.f", False),
        ("default", "f", False),
    ],
)
def test_wait_reason_names_the_same_function_under_another_module(queue, served, is_named):
    scenario = Scenario()
    scenario.open(queues=(queue,), task_types=(served,))

    scenario.submit(spec(1, task_type="tasks.f"))

    assert (f"a worker serves {served!r}" in scenario.wait_reason(1)) is is_named
