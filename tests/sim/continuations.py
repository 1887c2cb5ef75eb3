"""Adds to the workflows a task that reads one signal in each round, and is then retried from a step.

- I35: a task that continues as new has no step of an earlier round, and gets each signal once and in order.
- I36: a retry from a step keeps the earlier steps, and gives that step's signal back.
- I41: from version 6 the signals are asked, and each keeps its first answer through all of that.
"""

from functools import partial

from tests.sim.workflows import (
    GOOD_CODE,
    PARK_REASON,
    RESEND_SECONDS,
    TASK_TYPE,
    WorkflowClients,
    WorkflowWorker,
)
from tq.errors import TqError
from tq.messages import AwaitStep, LoadSteps, Retry, SaveStep, Signal, StepRef
from tq.messages.answers import REPLIED, Answer, NewAnswer
from tq.messages.workflows import SIGNAL, WAITING
from tq.model.task import COMPLETED, Cause, TaskSpec
from tq.workflows.tree import Call, plan

ROUNDS = 3
LOOPING_SHARE = 0.6
YIELD = {"cause": int(Cause.SNOOZED), "delay_ms": 0}


class ContinuingClients(WorkflowClients):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.is_fixed = {}
        """Id of such a task -> whether its last step saves the right value yet."""
        self._asked = {}

    def _new_worker(self, name, code):
        return ContinuingWorker(name, self, self._history, code)

    def _submit(self):
        super()._submit()
        if not self.is_stopped and self._version() >= 5 and self._rng.random() < LOOPING_SHARE:
            task_id = self.new_id()
            self.is_fixed[task_id], self.unfinished[task_id] = False, None
            (part,) = plan(Call(TaskSpec(task_id, TASK_TYPE, b"\0", max_retries=100)), self.new_id)
            self.send(part, partial(self._on_submitted, task_id))

    def _on_submitted(self, task_id, _):
        self._send_item(Signal(task_id, "item", self.new_id(), b"\0", is_asked=self._version() >= 6))
        self._watch_loop(task_id)

    def _send_item(self, signal):
        """A task that has lost too many workers refuses signals until it is retried."""

        def on_reply(reply):
            if isinstance(reply, TqError) and signal.task_id in self.unfinished:
                self.world.after(RESEND_SECONDS, partial(self._send_item, signal))
                return
            if signal.is_asked and not isinstance(reply, TqError):
                self._asked.setdefault(signal.task_id, []).append(signal)
            if (number := signal.value[0] + 1) < ROUNDS:
                self._send_item(signal._replace(signal_id=self.new_id(), value=bytes([number])))

        self.send(signal, on_reply)

    def _check_answers(self, broker, task):
        """The retry from a step has answered the last signal a second time, with another value."""
        for signal in self._asked.pop(task, ()):
            self.counts["answers"] += 1
            answer = broker.machine.state.workflows.stored.answer(broker.find(task).seq, signal.signal_id)
            if answer != Answer(REPLIED, signal.value + b"\0"):
                self.violated("I41 wrong answer", "", task.hex())

    def _watch_loop(self, task_id):
        node = self._leader()
        broker, found = self._find_wound_down(task_id)
        if found is not None and found.state == COMPLETED:
            self.counts["retries from a step"] += 1
            self._check_answers(broker, task_id)
            del self.unfinished[task_id]
            return
        if found is not None:
            is_wrong = found.reason.startswith("fatal")
            self.is_fixed[task_id] |= is_wrong
            retry = Retry(task_id, from_step="next" if is_wrong else "")
            node.process.loop.call_soon(node.broker.handle, None, retry, lambda _: None)
        self.world.after(RESEND_SECONDS, partial(self._watch_loop, task_id))


class ContinuingWorker(WorkflowWorker):
    def _handle(self, task):
        clients, lease = self._clients, (task.task_id, task.token)
        if task.task_id not in clients.is_fixed:
            return (yield from super()._handle(task))
        if self.code != GOOD_CODE and task.saved_steps:
            return {"cause": int(Cause.ERROR), "park_reason": PARK_REASON}
        loaded = (yield LoadSteps(*lease)).steps if task.saved_steps else ()
        first = yield SaveStep(StepRef(*lease, "first"), task.payload)
        if first.value != task.payload or task.restarts != task.payload[0]:
            clients.violated("I35 step of an earlier round", "", task.task_id.hex())
        if clients.is_fixed[task.task_id] and not any(step.name == "first" for step in loaded):
            clients.violated("I36 earlier step discarded", "", task.task_id.hex())
        yield AwaitStep(StepRef(*lease, "next"), SIGNAL, signals=("old name",))
        item = yield AwaitStep(StepRef(*lease, "next"), SIGNAL, signals=("item",), updates_wait=True)
        if item.state == WAITING:
            return YIELD
        if item.value != task.payload:
            clients.violated("I35 wrong signal", "", task.task_id.hex())
        if item.is_asked:
            value = task.payload + bytes([clients.is_fixed[task.task_id]])
            yield SaveStep(StepRef(*lease, "answer"), answer=NewAnswer(item.signal_id, value=value))
        if (number := task.payload[0] + 1) < ROUNDS:
            yield SaveStep(StepRef(*lease, "continue"), bytes([number]), continues=True)
            clients.counts["continuations"] += 1
            return YIELD
        last = yield SaveStep(StepRef(*lease, "last"), bytes([clients.is_fixed[task.task_id]]))
        return {} if last.value[0] else {"cause": int(Cause.FATAL)}
