"""A session may limit the leases of each task type, and keep its other slots for other types."""

import random

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, open_command, spec
from tq.broker.machine.commands import (
    CancelTask,
    ChangeCapacity,
    RaiseVersion,
    SetPause,
    SetQueueWeights,
    SettleTasks,
    SubmitTasks,
)
from tq.broker.machine.wait_reason import wait_reason
from tq.messages import QueueOrder, SettleItem
from tq.model.retry import FIXED, RetryPolicy
from tq.model.task import Cause, FlowSpec

TYPES = ("import", "chat")


def opening(name="w1", order=0):
    return open_command(name, 0, queues=("default", "other"), task_types=TYPES)._replace(queue_order=order)


def limited(*commands, version=9, limits=(("*", 2),), **fields):
    """Return a broker with five imports and then two chats, and the tasks that a worker of six slots got."""
    it = Scenario()
    imports = [spec(number, task_type="import", **fields) for number in range(1, 6)]
    chats = [spec(11, task_type="chat", **fields), spec(12, task_type="chat", queue="other")]
    it.apply(RaiseVersion(version))
    it.apply(SubmitTasks((*imports, *chats)), *(commands or [opening()]))
    return it, leased(it.apply(ChangeCapacity(b"w1", 6, type_limits=limits)))


@pytest.mark.parametrize("fields", [{}, {"flow": FlowSpec(fair_key="tenant")}], ids=["plain", "fair"])
@pytest.mark.parametrize(
    "commands",
    [
        [opening()],
        [opening(order=int(QueueOrder.IN_TURN))],
        [opening(), SetQueueWeights(b"w1", (("default", 9),))],
    ],
    ids=["oldest first", "in turn", "weights"],
)
def test_other_types_pass_a_type_that_has_reached_its_limit(commands, fields):
    it, started = limited(*commands, **fields)
    assert sorted(started) == [1, 2, 11, 12]

    it.node = it.node.restart()
    assert leased(it.settle(11)) == []
    assert leased(it.settle(1)) == [3]


def test_a_listed_type_has_its_own_limit():
    assert limited(limits=(("*", 1), ("import", 3)))[1] == [1, 2, 3, 11]


def test_a_paused_queue_is_not_served_in_place_of_a_full_type():
    assert limited(opening(), SetPause("other", True, ""))[1] == [1, 2, 11]


def test_another_worker_gets_what_the_first_may_not():
    it, _ = limited(opening(), opening("w2"))
    assert leased(it.apply(ChangeCapacity(b"w2", 6))) == [3, 4, 5]


def test_a_cancelled_task_makes_room_for_its_type():
    it, _ = limited()
    assert leased(it.cancel(1, force=True)) == [3]


def test_the_limits_end_with_the_next_capacity_and_need_their_version():
    it, _ = limited()
    assert "at most 2 of this type" in wait_reason(it.machine.state, it.task(3))
    assert leased(it.apply(ChangeCapacity(b"w1", 6))) == [3, 4]
    assert limited(version=8)[1] == [1, 2, 3, 4, 5, 11]


@pytest.mark.parametrize(
    ("version", "retry_ms", "expected_ms"), [(9, 60_000, 60_000), (9, 10, 1_000), (8, 60_000, 1_000)]
)
def test_a_released_task_can_wait_as_long_as_its_retry_would(version, retry_ms, expected_ms):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.apply(SubmitTasks((spec(1, retry=RetryPolicy(FIXED, retry_ms, jitter_permille=0)),)), open_command())
    it.settle(1, cause=Cause.RELEASED, delay_ms=1_000, awaits_retry=True)

    assert it.task(1).due_ms - it.machine.state.clock_ms == expected_ms
    assert it.task(1).counters.errors == 0


def random_command(rng, it, number):
    name, state = rng.choice(("w1", "w2")), it.machine.state
    running = [task for task in state.live_tasks.values() if task.lease is not None]
    fields = {"task_type": rng.choice(TYPES), "queue": rng.choice(("default", "other"))}
    flow = rng.choice((None, FlowSpec(fair_key=rng.choice("ab"))))
    limits = tuple((each, rng.randint(1, 3)) for each in rng.sample((*TYPES, "*"), rng.randrange(3)))
    commands = [
        *[SubmitTasks((spec(number, priority=rng.choice((150, 150, 200)), flow=flow, **fields),))] * 5,
        ChangeCapacity(name.encode(), rng.randrange(7), type_limits=limits),
        ChangeCapacity(name.encode(), 6, type_limits=limits),
        opening(name, rng.randrange(3)),
        SetQueueWeights(name.encode(), rng.choice(((), (("other", 3),)))),
        SetPause("other", rng.random() < 0.3, ""),
    ]
    for task in rng.sample(running, min(2, len(running))):
        item = SettleItem(task.task_id, task.lease.token)
        commands += [SettleTasks(task.lease.session_id, (item,)), CancelTask(task.task_id, True)]
    return rng.choice(commands)


@pytest.mark.parametrize("seed", range(5))
def test_a_restarted_node_grants_the_same_leases_within_the_limits(seed):
    rng, it, restarted = random.Random(seed), Scenario(), Scenario()
    for each in (it, restarted):
        each.apply(RaiseVersion(9))
        each.apply(opening("w1"), opening("w2"))
    for number in range(1, 150):
        command = random_command(rng, it, number)
        restarted.node = restarted.node.restart()
        started = leased(it.apply(command))
        assert leased(restarted.apply(command)) == started
        for task in map(it.task, started):
            state, task_type = it.machine.state, task.policy.queue_type.task_type
            session = state.sessions[task.lease.session_id]
            held = [state.live_tasks[each].policy.queue_type.task_type for each in session.held]
            assert held.count(task_type) <= session.limit_of(task_type)


def test_a_task_behind_the_limit_of_its_type_says_so():
    it, _ = limited()

    assert "a worker runs at most 2 of this type at once" in it.wait_reason(3)
