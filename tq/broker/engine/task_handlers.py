"""Handles requests that create or change tasks by proposing the matching log command."""

from __future__ import annotations

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.depth_limits import DepthLimits
from tq.broker.engine.handler_table import HandlerTable
from tq.broker.engine.proposer import Proposer
from tq.broker.machine.commands import CancelTask, ChangeTask, RetryTask, SubmitTasks
from tq.errors import BadRequest, TqError
from tq.messages import Cancel, Retry, Submit, UpdateTask


class TaskHandlers:
    def __init__(self, proposer: Proposer, limits: DepthLimits) -> None:
        self._limits = limits
        self._proposer = proposer

    def handlers(self) -> HandlerTable:
        return {Submit: self._submit, Cancel: self._cancel, Retry: self._retry, UpdateTask: self._update}

    def _submit(self, peer: Peer, request: Submit, answer: ReplyCallback) -> None:
        tasks, count = request.tasks, len(request.tasks)
        if self._limits.is_enabled:
            admitted = self._limits.admit(tasks, answer)
            if isinstance(admitted, TqError):
                answer(admitted)
                return
            answer = admitted
        size, touched = 0, count
        for spec in tasks:
            size += len(spec.payload)
            # Each dependency costs a look-up when the entry is applied.
            touched += len(spec.dependencies)
        self._proposer.add(SubmitTasks(tasks), answer, tasks=touched, size=size, new=count)

    def _cancel(self, peer: Peer, request: Cancel, answer: ReplyCallback) -> None:
        self._proposer.add(CancelTask(request.task_id, request.force), answer)

    def _retry(self, peer: Peer, request: Retry, answer: ReplyCallback) -> None:
        self._proposer.add(RetryTask(request.task_id, request.max_retries), answer)

    def _update(self, peer: Peer, request: UpdateTask, answer: ReplyCallback) -> None:
        if request.priority is None and not request.run_now:
            answer(BadRequest("nothing to update; set priority, run_now or both"))
        else:
            self._proposer.add(ChangeTask(request.task_id, request.priority, request.run_now), answer)
