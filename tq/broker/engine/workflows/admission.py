"""Admits a whole workflow to the queue limits, and the children of calls to a full queue. Leader only.

A queue can be full of tasks that wait for their children. So a call that does not fit may use an allowance as
large as the limit, until its child ends. Each level of nested calls has its own allowance, and the deepest
one therefore always drains. A new leader starts with empty allowances and reservations.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Component
from tq.broker.engine.limits.allowances import SendAllowances
from tq.broker.engine.limits.depth_limits import BROKER, DepthLimits
from tq.broker.engine.limits.headroom import Claim, Headroom, tenant_of
from tq.broker.machine.commands import CancelTask
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.state import MachineState
from tq.errors import Outcome, QueueFull, TqError
from tq.messages import Reply, SubmitWorkflow
from tq.messages.workflows import TASK

CALL_LEVELS_MAX = 8
"""How many levels of nested calls can each exceed a queue's limit.

Deeper ones share the last level's excess, which bounds memory.
"""
RESERVED_MS = 60_000
"""How long space is kept for the next part of a workflow."""


@dataclass(slots=True)
class _Incomplete:
    """The nodes of a workflow that have arrived, and the space that is reserved for the others."""

    received: Counter[str] = field(default_factory=Counter)
    reserved: Counter[str] = field(default_factory=Counter)
    until_ms: int = 0


class WorkflowAdmission(Component):
    def __init__(
        self,
        state: MachineState,
        proposer: Proposer,
        limits: DepthLimits,
        sends: SendAllowances,
        headroom: Headroom,
        now_ms: Callable[[], int],
    ) -> None:
        self._state = state
        self._proposer = proposer
        self._limits = limits
        self._sends = sends
        self._headroom = headroom
        self._now_ms = now_ms
        self._incomplete: dict[bytes, _Incomplete] = {}
        self._allowances: Counter[tuple[int, str]] = Counter()
        """How many child tasks were admitted beyond the limit, by (level of nested calls, queue)."""
        self._borrowed: dict[bytes, Counter[tuple[int, str]]] = {}
        """How many places beyond the limits each child takes, by its id and then by level and queue."""

    def admit(self, request: SubmitWorkflow, on_reply: ReplyCallback) -> ReplyCallback | TqError:
        """Reserve space for this part and, with the first, for the rest. Return the callback to propose."""
        workflow_id, limits = request.workflow_id, self._limits
        if not limits.count_new((request.nodes[0].task,)):
            return on_reply  # a resend
        counts = Counter(node.task.queue for node in request.nodes)
        earlier = self._incomplete.get(workflow_id) or _Incomplete()
        wanted = counts | earlier.reserved | Counter(dict(request.queue_counts))
        wanted[BROKER] = request.total - request.offset
        new = wanted - earlier.reserved
        refusal = self._refuse(request, new, earlier.received + wanted)
        if refusal and new[BROKER]:
            claim = Claim(tenant_of(node.task for node in request.nodes), new[BROKER])
            admitted = self._headroom.admit(refusal, new, {workflow_id: claim}, on_reply)
            refusal, on_reply = (admitted, on_reply) if isinstance(admitted, TqError) else (None, admitted)
        if refusal:
            if refusal.outcome is Outcome.REJECTED and workflow_id in self._incomplete:
                self._forget(workflow_id)
                self._proposer.add(CancelTask(workflow_id, False), ignore_reply)
            return refusal
        self._forget(workflow_id)
        if request.offset + len(request.nodes) < request.total:
            rest = wanted - counts - Counter({BROKER: len(request.nodes)})
            until_ms = self._now_ms() + RESERVED_MS
            self._incomplete[workflow_id] = _Incomplete(earlier.received + counts, rest, until_ms)
            limits.reserve(rest)

        def on_applied(reply: Reply | TqError) -> None:
            if workflow_id not in self._state.live_tasks:
                self._end(workflow_id)
            on_reply(reply)

        return limits.reserve_until(counts, on_applied)

    def on_tasks_ended(self, outcome: ApplyResult) -> None:
        if self._borrowed or self._incomplete:
            for task in outcome.ended:
                self._end(task.task_id)

    def sweep(self) -> None:
        now_ms = self._now_ms()
        while (oldest := next(iter(self._incomplete), None)) and self._incomplete[oldest].until_ms <= now_ms:
            self._forget(oldest)

    def on_step_down(self) -> None:
        for workflow_id in (*self._incomplete, *self._borrowed):
            self._end(workflow_id)

    def _refuse(self, request: SubmitWorkflow, new: Counter[str], whole: Counter[str]) -> TqError | None:
        """Return the error if a workflow does not fit.

        new: what is not reserved yet. whole: everything known of the workflow.
        """
        limits = self._limits
        for queue, count in whole.items():
            if count > limits.limit(queue):
                return limits.too_large_error(queue, count, "a workflow")
        refusal = limits.refuse(new)
        if not isinstance(refusal, QueueFull):
            return refusal
        if request.caller is None:
            return None if self._sends.grant(request.sender, new, request.workflow_id) else refusal
        level = self._level_of(request.caller.task_id)
        if any(self._allowances[level, queue] + count > limits.limit(queue) for queue, count in new.items()):
            return refusal
        borrowed = {(level, queue): count for queue, count in new.items()}
        self._borrowed.setdefault(request.workflow_id, Counter()).update(borrowed)
        self._allowances.update(borrowed)
        return None

    def _level_of(self, caller_id: bytes) -> int:
        """Count the caller and the callers above it."""
        level, task = 0, self._state.live_tasks.get(caller_id)
        while task is not None and level < CALL_LEVELS_MAX:
            member = None if task.extras is None else task.extras.member
            level += member is None or member.role == TASK
            task = None if member is None else self._state.live_tasks.get(member.parent_id)
        return level

    def _forget(self, workflow_id: bytes) -> None:
        if (incomplete := self._incomplete.pop(workflow_id, None)) is not None:
            self._limits.release(incomplete.reserved)

    def _end(self, workflow_id: bytes) -> None:
        self._forget(workflow_id)
        for key, count in self._borrowed.pop(workflow_id, Counter()).items():
            if left := self._allowances.pop(key) - count:
                self._allowances[key] = left
