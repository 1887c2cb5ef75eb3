"""Handles requests that create or change tasks by proposing the matching log command."""

from asyncio import AbstractEventLoop
from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.handlers.staging import KEYED_TASKS_MAX, KEYED_WEIGHT, BatchStager
from tq.broker.engine.limits.allowances import SendAllowances
from tq.broker.engine.limits.depth_limits import DepthLimits
from tq.broker.engine.limits.revivals import revivals
from tq.broker.engine.workflows.holds import Holds
from tq.broker.engine.workflows.rewind_planner import SLICE_STEPS, RewindPlanner
from tq.broker.machine.commands import CancelTask, ChangeTask, RetryTask, RewindPlan, SubmitTasks
from tq.broker.machine.records import PREFETCHED
from tq.broker.machine.state import MachineState
from tq.broker.machine.unique_keys import keeps_key
from tq.errors import BadRequest, InvalidStatus, TqError
from tq.messages import Cancel, FindTask, KeyHolder, Reply, Retry, Submit, UpdateTask
from tq.model.task import PENDING

PREFETCH_POLL_SECONDS, PREFETCH_POLLS_MAX = 0.025, 10
"""How long apart, and how often, to check whether a worker has returned or started a prefetched task."""
WARM_POLLS_MAX = 200
"""How often to check whether a warm run has ended, before a request to change its task fails."""


class TaskHandlers(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        proposer: Proposer,
        limits: DepthLimits,
        allowances: SendAllowances,
        state: MachineState,
        stager: BatchStager,
        holds: Holds,
    ) -> None:
        self._holds = holds
        self._loop = loop
        self._state = state
        self._limits = limits
        self._allowances = allowances
        self._stager = stager
        self._proposer = proposer

    def handlers(self) -> HandlerTable:
        return {
            Submit: self._submit,
            FindTask: self._find,
            Cancel: self._cancel,
            Retry: self._retry,
            UpdateTask: self._update,
        }

    def _find(self, peer: Peer, request: FindTask, on_reply: ReplyCallback) -> None:
        state = self._state
        held = state.unique.get(request.unique_key)
        if held is None:
            on_reply(KeyHolder())
        elif (task := state.live_tasks.get(held.task_id)) is not None:
            on_reply(KeyHolder(held.task_id, task.policy.queue_type.task_type))
        elif (record := state.archive.get(held.task_id)) and keeps_key(state, state.workflows.stored, record):
            on_reply(KeyHolder(held.task_id, state.queue_types_by_number[record.queue_type].task_type))
        else:
            on_reply(KeyHolder())

    def _submit(self, peer: Peer, request: Submit, on_reply: ReplyCallback) -> None:
        tasks, count = request.tasks, len(request.tasks)
        limits = self._limits
        may_exceed = request.sender is not None or limits.broker_depth + count > limits.threshold
        if may_exceed or limits.checks_submits:
            admitted = (
                self._allowances.admit(request, on_reply) if may_exceed else limits.admit(tasks, on_reply)
            )
            if isinstance(admitted, TqError):
                on_reply(admitted)
                return
            on_reply = admitted
        size = dependencies = keyed = 0
        for spec in tasks:
            size += len(spec.payload)
            if spec.dependencies:
                dependencies += len(spec.dependencies)
            if spec.flow:
                keyed += 1
        if keyed > KEYED_TASKS_MAX:
            self._stager.submit(tasks, size, on_reply)
            return
        # Each dependency costs a look-up when the entry is applied.
        touched = count + dependencies + (KEYED_WEIGHT - 1) * keyed
        self._proposer.add(SubmitTasks(tasks), on_reply, tasks=touched, size=size, new=count)

    def _cancel(self, peer: Peer, request: Cancel, on_reply: ReplyCallback) -> None:
        command = CancelTask(request.task_id, request.force, compensate=request.compensate)
        self._change_waiting(command, on_reply)

    def _retry(self, peer: Peer, request: Retry, on_reply: ReplyCallback) -> None:
        if request.from_step:
            on_planned = partial(self._propose_retry, request, on_reply)
            RewindPlanner(self._loop, self._state, request, on_planned).start()
        else:
            self._propose_retry(request, on_reply, None)

    def _propose_retry(
        self, request: Retry, on_reply: ReplyCallback, plan: RewindPlan | TqError | None
    ) -> None:
        if isinstance(plan, TqError):
            on_reply(plan)
            return
        (counts,) = revivals(self._state, self._limits, (request.task_id,))
        if refusal := self._limits.refuse(counts):
            on_reply(refusal)
        else:
            command = RetryTask(
                request.task_id, request.max_retries, request.restart, request.from_step, plan
            )
            touched = SLICE_STEPS if request.from_step else 1
            self._proposer.add(command, self._limits.reserve_until(counts, on_reply), tasks=touched)

    def _update(self, peer: Peer, request: UpdateTask, on_reply: ReplyCallback) -> None:
        moves = request.run_now + bool(request.schedule_at_ms) + bool(request.shift_ms)
        if request.priority is None and not moves:
            on_reply(BadRequest("nothing to update; set priority, run_now or both"))
        elif moves > 1:
            on_reply(BadRequest("set only one of run_now, a time and a shift"))
        elif request.schedule_at_ms or request.shift_ms:
            propose = partial(self._proposer.add, ChangeTask(*request), on_reply)
            self._holds.after_suspending((request.task_id,), propose)
        else:
            self._change_waiting(ChangeTask(*request), on_reply)

    def _change_waiting(
        self,
        command: CancelTask | ChangeTask,
        on_reply: ReplyCallback,
        polls: int = 0,
        was_warm: bool = False,
    ) -> None:
        """Propose a change that only a waiting task allows.

        Retry while it is only prefetched or in a warm wait.
        """
        if isinstance(command, ChangeTask):
            was_warm |= self._holds.release(command.task_id)

        def applied(reply: Reply | TqError) -> None:
            task = self._state.live_tasks.get(command.task_id)
            # It is pending if a later command in the same entry returned it.
            may_be_waiting = task and (task.lease.mode == PREFETCHED if task.lease else task.state == PENDING)
            polls_max = WARM_POLLS_MAX if was_warm else PREFETCH_POLLS_MAX if may_be_waiting else 0
            if isinstance(reply, InvalidStatus) and task is not None and polls < polls_max:
                self._loop.call_later(
                    PREFETCH_POLL_SECONDS, self._change_waiting, command, on_reply, polls + 1, was_warm
                )
            else:
                on_reply(reply)

        self._proposer.add(command, applied)
