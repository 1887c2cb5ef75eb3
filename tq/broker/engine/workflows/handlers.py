"""Handles requests that submit workflows, save steps and send signals by proposing the matching command."""

from __future__ import annotations

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.depth_limits import DepthLimits
from tq.broker.engine.proposer import Proposer
from tq.broker.machine.commands import AddSignal, AddWorkflowPart, RecordStep, WaitForStep
from tq.errors import BadRequest, TqError
from tq.limits import BATCH_DEPENDENCIES_MAX
from tq.messages import AwaitStep, SaveStep, Signal, SubmitWorkflow
from tq.messages.workflows import TASK
from tq.workflow import check_node, node_bytes


class WorkflowHandlers(Component):
    def __init__(self, proposer: Proposer, limits: DepthLimits) -> None:
        self._proposer = proposer
        self._limits = limits

    def handlers(self) -> HandlerTable:
        return {
            SubmitWorkflow: self._submit,
            SaveStep: self._save,
            AwaitStep: self._await,
            Signal: self._signal,
        }

    def _submit(self, peer: Peer, request: SubmitWorkflow, on_reply: ReplyCallback) -> None:
        nodes = request.nodes
        refusal = check_part(request)
        if refusal is not None:
            on_reply(refusal)
            return
        # Refusing a later part would leave the earlier ones to fill the queue.
        if self._limits.is_enabled and not request.offset:
            admitted = self._limits.admit([node.task for node in nodes], on_reply)
            if isinstance(admitted, TqError):
                on_reply(admitted)
                return
            on_reply = admitted
        size = sum(map(node_bytes, nodes))
        dependencies = sum([len(node.task.dependencies) for node in nodes])
        self._proposer.add(
            AddWorkflowPart(*request),
            on_reply,
            tasks=2 * len(nodes) + dependencies,
            size=size,
            new=len(nodes),
        )

    def _save(self, peer: Peer, request: SaveStep, on_reply: ReplyCallback) -> None:
        self._proposer.add(RecordStep(*request), on_reply, size=len(request.value))

    def _await(self, peer: Peer, request: AwaitStep, on_reply: ReplyCallback) -> None:
        self._proposer.add(WaitForStep(*request), on_reply)

    def _signal(self, peer: Peer, request: Signal, on_reply: ReplyCallback) -> None:
        self._proposer.add(AddSignal(*request), on_reply, size=len(request.value))


def check_part(request: SubmitWorkflow) -> TqError | None:
    """Check what does not depend on the machine's state."""
    first = request.nodes[0]
    dependencies = sum([len(node.task.dependencies) for node in request.nodes])
    if refusal := next(filter(None, map(check_node, request.nodes)), None):
        return refusal
    if request.offset + len(request.nodes) > request.total:
        return BadRequest(f"offset and nodes add up to more than the total of {request.total}")
    if dependencies > BATCH_DEPENDENCIES_MAX:
        return BadRequest(f"nodes: {dependencies} dependencies in total; 0 to {BATCH_DEPENDENCIES_MAX}")
    if request.offset:
        return None
    if first.task.task_id != request.workflow_id or first.parent_id is not None:
        return BadRequest("nodes[0] must be the root: it has the workflow's id and no parent")
    if first.role == TASK and request.total > 1:
        return BadRequest("the root of several nodes must be a chain or group")
    return None
