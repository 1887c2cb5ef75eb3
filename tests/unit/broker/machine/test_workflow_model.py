"""Random workflows under random operations, with several commands per entry and restarts in between."""

from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import msgpack
import pytest

from tests.unit.broker.machine.scenario import open_command, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group, parts
from tq.broker.machine.commands import AddSignal, CancelTask, DeleteTasks, RetryTask, SettleTasks, Tick
from tq.broker.machine.workflows import members, passes
from tq.messages import SettleItem
from tq.messages.workflows import CALL, CHAIN, DONE, SIGNAL, SLEEP, TASK, WAITING
from tq.model import limits
from tq.model.task import COMPLETED, Cause
from tq.workflows.tree import Call

SEEDS = range(15)
FAULTY_ENTRIES = 60
ENTRIES_MAX = 2_000


def expected(node, previous=None):
    """A task returns its number and its input."""
    if isinstance(node, Call):
        return [int.from_bytes(node.task.task_id), previous]
    if node.role != CHAIN:
        return [expected(member, previous) for member in node.members]
    for member in node.members:
        previous = expected(member, previous)
    return previous


class Revoked(Exception):
    """A pass cancelled the task between two of its requests."""


class Broker(Workflows):
    def token(self, number):
        if number not in self.running():
            raise Revoked
        return super().token(number)


class Run:
    def __init__(self, seed, *, parks=False):
        """parks: the worker has `on_exhausted="park"`, and the only faults are unintended failures."""
        self.random = Random(seed)
        self.broker = Broker(capacity=4)
        self.parks = parks
        self.parkings = 0
        if parks:
            self.broker.apply(open_command(capacity=4)._replace(parking_types=("send",)))
        self.numbers = count(1)
        self.known = []
        self.completions = Counter()
        self.children = {}
        self.roots = [self.tree(3, is_leaf=False) for _ in range(3)]

    def tree(self, depth, *, is_leaf):
        number = next(self.numbers)
        self.known.append(number)
        if is_leaf:
            return call(number)
        make, least = self.random.choice([(chain, 1), (group, 0)])
        width = self.random.randint(least, 4)
        return make(
            number,
            *[self.tree(depth - 1, is_leaf=depth == 1 or self.random.random() < 0.6) for _ in range(width)],
        )

    def work(self, number):
        """Run a task until it has a result or must wait. Every fourth sleeps, is signalled and calls."""
        broker = self.broker
        if number % 4 == 0 and number < 200:
            outcome = self.durable_part(number)
            if outcome != DONE:
                cause = Cause.SNOOZED if outcome == WAITING else Cause.FATAL
                return SettleItem(
                    task_id(number), broker.token(number), int(cause), delay_ms=0, is_unintended=self.parks
                )
        token = broker.token(number)
        (previous,) = broker.arguments(number) or [None]
        return SettleItem(task_id(number), token, result=msgpack.packb([number, previous]))

    def durable_part(self, number):
        broker = self.broker
        for kind in SLEEP, SIGNAL:
            if broker.wait_for(number, kind, "wait", 20 if kind == SLEEP else -1).state == WAITING:
                return WAITING
        if number not in self.children:
            self.children[number] = self.tree(2, is_leaf=self.random.random() < 0.5)
        broker.send(self.children[number], broker.ref(number, "child"))
        step = broker.wait_for(number, CALL, "child")
        assert step.state != DONE or msgpack.unpackb(step.value) == expected(self.children[number])
        return step.state

    def fault(self):
        target = task_id(self.random.choice(self.known))
        if self.parks:
            return RetryTask(target, -1, parked=True)
        return self.random.choice([CancelTask(target, True), RetryTask(target, -1), RetryTask(target, -1)])

    def entry(self, *, has_faults):
        broker, random, commands = self.broker, self.random, []
        for number in broker.running():
            if number not in broker.running() or random.random() < 0.3:
                continue
            item = SettleItem(
                task_id(number), broker.token(number), int(Cause.FATAL), is_unintended=self.parks
            )
            with suppress(Revoked):
                item = item if has_faults and random.random() < 0.15 else self.work(number)
            commands.append(SettleTasks(b"w1", (item,)))
        commands += [self.fault() for _ in range(random.randint(0, 2) if has_faults else 0)]
        waiting = [task.task_id for task in broker.machine.state.live_tasks.values() if task.extras.is_owner]
        commands += [AddSignal(one, "wait", one, b"") for one in waiting if random.random() < 0.3]
        parked = [task_id for each in broker.machine.state.exhausted.listed.values() for _, task_id in each]
        commands += [RetryTask(one, -1, parked=True) for one in parked if random.random() < 0.2]
        self.parkings += len(parked)
        random.shuffle(commands)
        broker.now_ms += 10
        outcome = broker.apply(Tick(), *commands)
        self.completions.update(task.task_id for task in outcome.ended if task.state == COMPLETED)
        broker.free_revoked_slots()
        if self.parks:
            begun = [
                task for task in outcome.ended if task.extras.is_owner and task.extras.member.role == TASK
            ]
            assert all(
                task.state == COMPLETED or not broker.owner(int.from_bytes(task.task_id)).reached
                for task in begun
            )
        if random.random() < 0.1:
            broker.node = broker.node.restart()

    def run_to_rest(self):
        state = self.broker.machine.state
        for _ in range(ENTRIES_MAX):
            if not state.live_tasks and not state.workflows.agenda:
                return
            self.entry(has_faults=False)
            state = self.broker.machine.state
        raise AssertionError("a workflow does not end")


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(limits, "WORKFLOW_PART_NODES_MAX", 4)
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 4)


def start(seed, *, parks=False):
    run = Run(seed, parks=parks)
    run.broker.apply(*[part for root in run.roots for part in parts(root)])
    for _ in range(run.random.randrange(FAULTY_ENTRIES)):
        run.entry(has_faults=True)
    return run


@pytest.mark.bulk
@pytest.mark.parametrize("seed", SEEDS)
def test_every_workflow_ends_and_a_retry_completes_it_with_the_right_result(seed):
    run = start(seed)
    broker = run.broker
    run.run_to_rest()
    broker.apply(*[RetryTask(root.task_id, -1) for root in run.roots])
    run.run_to_rest()
    for root in run.roots:
        assert broker.result(int.from_bytes(root.task_id)) == expected(root)
    assert set(run.completions.values()) <= {1}
    assert broker.replay().machine.digest() == broker.machine.digest()


@pytest.mark.bulk
@pytest.mark.parametrize("seed", SEEDS)
def test_deleting_a_workflow_at_any_point_leaves_nothing(seed):
    run = start(seed)
    for root in run.roots:
        run.broker.apply(CancelTask(root.task_id, True), DeleteTasks((root.task_id,)), run.fault())
    for _ in range(5):
        run.entry(has_faults=True)
    run.run_to_rest()
    assert run.broker.is_empty()


@pytest.mark.bulk
def test_a_task_that_has_begun_is_parked_and_retries_complete_it():
    parkings = 0
    for seed in SEEDS[:8]:
        run = start(seed, parks=True)
        run.run_to_rest()
        run.broker.apply(*[RetryTask(root.task_id, -1) for root in run.roots])
        run.run_to_rest()
        for root in run.roots:
            assert run.broker.result(int.from_bytes(root.task_id)) == expected(root)
        assert set(run.completions.values()) <= {1}
        assert run.broker.replay().machine.digest() == run.broker.machine.digest()
        parkings += run.parkings
    assert parkings
