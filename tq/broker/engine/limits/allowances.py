"""Lets running tasks send beyond the limits on waiting tasks, so that a full broker finishes its work.

Otherwise such tasks would fill every slot, and wait for room that nobody makes.

1. A refused send is repeated with its `Sender`. It gets an allowance only if that attempt holds its lease.
2. An attempt may send ALLOWANCE_TASKS tasks beyond the limits. A send is admitted whole or not at all.
3. `DepthLimits.may_overfill` bounds all allowances together.
4. A durable task starts an attempt after every wait, also after a wait for room. Unless it has failed since,
   it gets a new allowance only once the last task that it sent with the old one has ended.

Only the leader counts, and a new leader starts with unused allowances.
"""

from dataclasses import dataclass

from tq.broker.backend import ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.limits.depth_limits import BROKER, Counts, DepthLimits
from tq.broker.engine.limits.headroom import Headroom
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.records import LiveTask
from tq.broker.machine.state import MachineState
from tq.errors import QueueFull, TqError
from tq.messages import Sender, Submit

ALLOWANCE_TASKS = 100


@dataclass(slots=True)
class _Allowance:
    """How far one running task has sent beyond the limits on waiting tasks."""

    token: int
    """The lease token of the attempt that was allowed to exceed the limits."""
    failures: int
    """The task's number of failures when it was allowed to exceed the limits."""
    used: int = 0
    last_sent_id: bytes = b""


class SendAllowances(Component):
    def __init__(self, state: MachineState, limits: DepthLimits, headroom: Headroom) -> None:
        self._headroom = headroom
        self._state = state
        self._limits = limits
        self._allowances: dict[bytes, _Allowance] = {}
        """How far each running task has sent beyond the limits, by its id, until it ends."""

    def admit(self, request: Submit, on_reply: ReplyCallback) -> ReplyCallback | TqError:
        """Reserve room for a submit, letting a running task or a light tenant exceed the limits.

        Returns the callback to propose the submit with, or an error.
        """
        limits, tasks = self._limits, request.tasks
        batches = limits.by_queue(tasks)
        counts = {queue: len(batch) for queue, batch in batches.items()}
        total = limits.count_new(tasks)
        new = counts if total == len(tasks) else {queue: limits.count_new(batches[queue]) for queue in counts}
        new = {**new, BROKER: total}
        refusal = limits.refuse(new)
        if isinstance(refusal, QueueFull) and self.grant(request.sender, new, tasks[-1].task_id):
            refusal = None
        if refusal:
            admitted = self._headroom.admit(refusal, new, self._headroom.claims_of(tasks, total), on_reply)
            if isinstance(admitted, TqError):
                return admitted
            on_reply = admitted
        return limits.reserve_until(counts, on_reply)

    def grant(self, sender: Sender | None, new: Counts, sent_id: bytes) -> bool:
        """Let a running task send `new` tasks beyond the limits, or return False if it has sent too many.

        sent_id: the last of the tasks, or their workflow.
        """
        if sender is None or (task := self._state.live_tasks.get(sender.task_id)) is None:
            return False
        if task.lease is None or task.lease.token != sender.token:
            return False
        limits = self._limits
        allowance = self._allowance_of(task, sender.token)
        beyond = max(count - max(limits.room(queue), 0) for queue, count in new.items())
        if allowance.used + beyond > ALLOWANCE_TASKS or not limits.may_overfill(new):
            return False
        allowance.used += beyond
        allowance.last_sent_id = sent_id
        self._allowances[task.task_id] = allowance
        return True

    def on_tasks_ended(self, outcome: ApplyResult) -> None:
        if self._allowances:
            for task in outcome.ended:
                self._allowances.pop(task.task_id, None)

    def on_step_down(self) -> None:
        self._allowances.clear()

    def _allowance_of(self, task: LiveTask, token: int) -> _Allowance:
        counters = task.counters
        failures = counters.errors + counters.timeouts + counters.crashes
        old = self._allowances.get(task.task_id)
        if old is None:
            return _Allowance(token, failures)
        is_resumed = old.failures == failures and old.last_sent_id in self._state.live_tasks
        return old if old.token == token or is_resumed else _Allowance(token, failures)
