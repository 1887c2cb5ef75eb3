"""Adds to the workflows a task with a bug below its first step, and an operator who retries parked tasks.

- I40: on a worker with `on_exhausted="park"`, the bug does not end the task, and only a retry runs it again.
"""

from functools import partial

from tests.sim.continuations import ContinuingClients, ContinuingWorker
from tests.sim.workflows import RESEND_SECONDS, TASK_TYPE
from tq.broker.machine.commands import RetryTask
from tq.broker.machine.exhaustion import exhaustion_of
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.messages import Retry, SaveStep, StepRef
from tq.model.task import COMPLETED, Cause, TaskSpec
from tq.workflows.tree import Call, plan

BUG = "a typo"
BUGGY_SHARE = 0.5


class ExhaustingClients(ContinuingClients):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._bugs = self.world.stream("bugs")
        self.is_buggy = {}
        """Id of such a task -> whether its bug is still deployed."""

    def start(self):
        super().start()
        self._retry_parked()

    def _new_worker(self, name, code):
        worker = self._worker_class()(name, self, self._history, code)
        worker.parking_types = (TASK_TYPE,) if self._version() >= 6 else ()
        return worker

    def _worker_class(self):
        return ExhaustingWorker

    def _submit(self):
        super()._submit()
        if not self.is_stopped and self._version() >= 6 and self._bugs.random() < BUGGY_SHARE:
            task_id = self.new_id()
            self.is_buggy[task_id], self.unfinished[task_id] = True, None
            (part,) = plan(Call(TaskSpec(task_id, TASK_TYPE, max_retries=0)), self.new_id)
            self.send(part, lambda _: self._watch_buggy(task_id))

    def _retry_parked(self):
        """This also finds the other tasks that have lost too many workers."""
        if self.unfinished or not self.is_stopped:
            self.world.after(RESEND_SECONDS, self._retry_parked)
        if (node := self._leader()) is None:
            return
        for task_id, task in node.broker.machine.state.live_tasks.items():
            if exhaustion_of(task) is not None:
                self.counts["exhausted tasks"] += 1
                if task_id in self.is_buggy:
                    self.is_buggy[task_id] = False
                retry = partial(node.broker.propose_in, DEFAULT_NUMBER, RetryTask(task_id, -1, parked=True))
                node.process.loop.call_soon(retry, lambda _: None)

    def _watch_buggy(self, task_id):
        node = self._leader()
        _, found = self._find_wound_down(task_id)
        if found is not None and (found.state == COMPLETED or BUG in found.reason):
            if found.state != COMPLETED:
                self.violated("I40 a bug ended a task", "", task_id.hex())
            del self.unfinished[task_id]
            return
        if found is not None:  # it lost too many workers before its first step
            node.process.loop.call_soon(node.broker.handle, None, Retry(task_id), lambda _: None)
        self.world.after(RESEND_SECONDS, partial(self._watch_buggy, task_id))


class ExhaustingWorker(ContinuingWorker):
    def _handle(self, task):
        clients = self._clients
        if task.task_id not in clients.is_buggy:
            return (yield from super()._handle(task))
        if task.failures > 0:
            clients.violated("I40 ran without a retry", "", task.task_id.hex())
        yield SaveStep(StepRef(task.task_id, task.token, "first"))
        if not (clients.is_buggy[task.task_id] and self.parking_types):
            return {}
        cause = self._rng.choice((Cause.ERROR, Cause.TIMEOUT, Cause.FATAL))
        return {"cause": int(cause), "error": BUG, "is_unintended": True}
