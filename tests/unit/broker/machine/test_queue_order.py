"""A session may serve its queues in turn, or in the order in which it lists them."""

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, open_command, spec
from tq.broker.machine.commands import RaiseVersion, SetPause, SetQueueWeights, SubmitTasks
from tq.broker.machine.flow.selection import Selector
from tq.messages import QueueOrder
from tq.model.task import FlowSpec

OLDEST_FIRST, IN_TURN, AS_LISTED = map(int, QueueOrder)
BACKLOG = [
    *(spec(n, queue="c") for n in (31, 32, 33)),
    *(spec(n, queue="a") for n in (11, 12)),
    spec(21, queue="b"),
]


def opening(order, capacity=1):
    return open_command("w1", capacity, queues=("a", "b", "c"))._replace(queue_order=order)


def served(tasks, *commands, version=8):
    """Return the order in which the tasks run. The node restarts before each."""
    it = Scenario()
    it.apply(RaiseVersion(version), SubmitTasks(tuple(tasks)))
    order = leased(it.apply(*commands))
    for number in order:
        it.node = it.node.restart()
        order += leased(it.settle(number))
    return order


@pytest.mark.parametrize("capacity", [1, 2, 9])
@pytest.mark.parametrize(
    ("version", "order", "expected"),
    [
        (8, OLDEST_FIRST, [31, 32, 33, 11, 12, 21]),
        (8, IN_TURN, [11, 21, 31, 12, 32, 33]),
        (9, IN_TURN, [11, 21, 31, 12, 32, 33]),
        (8, AS_LISTED, [11, 12, 21, 31, 32, 33]),
        (7, IN_TURN, [31, 32, 33, 11, 12, 21]),
    ],
)
def test_the_order_of_queues(version, order, expected, capacity):
    assert served(BACKLOG, opening(order, capacity), version=version) == expected


@pytest.mark.parametrize("capacity", [1, 9])
@pytest.mark.parametrize(("order", "rest"), [(IN_TURN, [11, 21, 31]), (AS_LISTED, [11, 12, 21])])
def test_a_higher_priority_goes_first_whatever_its_queue(order, rest, capacity):
    urgent = [
        spec(38, queue="c", priority=200),
        spec(39, queue="c", priority=200, flow=FlowSpec(fair_key="k")),
    ]

    assert served([*BACKLOG, *urgent], opening(order, capacity))[:5] == [38, 39, *rest]


def test_a_paused_queue_has_no_turn():
    assert served(BACKLOG, SetPause("a", True, ""), opening(IN_TURN)) == [21, 31, 32, 33]


def test_weights_override_the_order():
    assert served(BACKLOG, opening(AS_LISTED), SetQueueWeights(b"w1", (("c", 100),)))[:3] == [31, 32, 33]


def test_a_worker_with_one_queue_keeps_the_plain_scheduler():
    it = Scenario()
    it.apply(RaiseVersion(8))
    it.apply(open_command()._replace(queue_order=IN_TURN))

    assert not it.machine.state.sessions[b"w1"].group.choosers


def test_a_queue_that_gains_work_during_the_entry_is_found():
    it = Scenario()
    it.apply(RaiseVersion(8))
    it.apply(opening(IN_TURN, capacity=0))
    session = it.machine.state.sessions[b"w1"]
    selector = Selector(it.machine.state, session.group, None, 0)
    it.submit(spec(1, queue="a"))
    assert selector.choose(session).peek() is it.task(1)

    it.cancel(1)
    it.submit(spec(2, queue="b"))

    assert selector.choose(session).peek() is it.task(2)


@pytest.mark.parametrize(("version", "next_queue"), [(8, 1), (9, 0)])
def test_the_turn_stays_while_only_one_queue_has_tasks(version, next_queue):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.apply(opening(IN_TURN), SubmitTasks((spec(1, queue="a"),)))

    assert it.machine.state.sessions[b"w1"].next_queue == next_queue
