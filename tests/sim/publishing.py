"""Adds to the workflows a task that publishes values, and whose earlier requests arrive again late.

- I42: no node's value goes back as it applies the log, and a run finds the index of every acknowledged write.
- I43: a finished task has a value at least as new as every acknowledged one, and both names of that write.
"""

from functools import partial

from tests.sim.exhaustion import ExhaustingClients, ExhaustingWorker
from tests.sim.workflows import SLEEP_MS, TASK_TYPE
from tq.broker.engine.workflows.published import read_published
from tq.messages import AwaitStep, LoadSteps, NewValue, PublishedEntry, PublishValues, ReadPublished, StepRef
from tq.messages.workflows import SLEEP, WAITING
from tq.model.task import Cause, TaskSpec
from tq.workflows.tree import Call, plan

PUBLISHING_SHARE = 0.5
NAMES = ("a", "b")
READ_SECONDS = 0.1
LATE_SECONDS_MAX = 0.5


class PublishingClients(ExhaustingClients):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.publishes = self.world.stream("publishes")
        self.acknowledged = {}
        """Id of such a task -> its newest acknowledged value. Values sort by lease, and then by number."""

    def _worker_class(self):
        return PublishingWorker

    def _submit(self):
        super()._submit()
        if not self.is_stopped and self._version() >= 7 and self.publishes.random() < PUBLISHING_SHARE:
            task_id = self.new_id()
            self.acknowledged[task_id] = b""
            self.unfinished[task_id] = None
            (part,) = plan(Call(TaskSpec(task_id, TASK_TYPE, max_retries=100)), self.new_id)
            self.send(part, lambda _: self._watch_values(task_id, set()))

    def _watch_values(self, task_id, seen):
        """seen: pairs of a log index and the values that a leader had there."""
        if (node := self._leader()) is not None:
            seen.add((node.broker.machine.state.index, _values_on(node.broker, task_id)))
        broker, found = self._find_wound_down(task_id)
        if found is None:
            self.world.after(READ_SECONDS, partial(self._watch_values, task_id, seen))
            return
        in_log_order = [values for _, values in sorted(seen)]
        if in_log_order != sorted(in_log_order):
            self.violated("I42 a published value went back", "", task_id.hex())
        first, second = _values_on(broker, task_id)
        if first != second or first < self.acknowledged[task_id]:
            self.violated("I43 a published value was lost", "", task_id.hex())
        del self.unfinished[task_id]


def _values_on(broker, task_id):
    values = dict(getattr(read_published(broker.machine.state, ReadPublished(task_id)), "values", ()))
    return tuple(values.get(name, b"") for name in NAMES)


class PublishingWorker(ExhaustingWorker):
    def _handle(self, task):
        clients = self._clients
        if task.task_id not in clients.acknowledged:
            return (yield from super()._handle(task))
        lease = task.task_id, task.token
        earlier = clients.acknowledged[task.task_id]
        digests = [entry.digest for entry in (yield LoadSteps(*lease)).published]
        # A deposed leader may still answer a run that has lost its lease.
        if min(digests, default=b"") < earlier < task.token.to_bytes(8):
            clients.violated("I42 a published value went back", "", task.task_id.hex())
        first = yield from self._publish(lease, 1)
        yield from self._publish(lease, 2)
        yield first
        clients.world.after(
            clients.publishes.uniform(0, LATE_SECONDS_MAX), partial(clients.send, first, lambda _: None)
        )
        step = yield AwaitStep(StepRef(*lease, "pause"), SLEEP, SLEEP_MS)
        return {"cause": int(Cause.SNOOZED), "delay_ms": 0} if step.state == WAITING else {}

    def _publish(self, lease, number):
        clients, (task_id, token) = self._clients, lease
        value = token.to_bytes(8) + bytes([number])
        request = PublishValues(
            *lease, number, tuple(NewValue(PublishedEntry(name, value), value) for name in NAMES)
        )
        yield request
        clients.acknowledged[task_id] = max(value, clients.acknowledged[task_id])
        clients.counts["published values"] += 1
        return request
