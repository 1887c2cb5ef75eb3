"""The parts of submitting a workflow that the blocking and async clients share."""

from collections.abc import Iterator
from contextlib import contextmanager

from tq.errors import Outcome, TqError
from tq.messages.workflows import TASK, SubmitWorkflow, WorkflowNode
from tq.model import ids
from tq.model.task import TaskSpec
from tq.telemetry.tracing import is_tracing, submit_span


@contextmanager
def traced(parts: list[SubmitWorkflow]) -> Iterator[list[SubmitWorkflow]]:
    """Open one producer span, and yield the parts with its context in every task that a worker runs."""
    if not is_tracing():
        yield parts
        return
    tasks = tuple(task for part in parts for node in part.nodes for task in _runnable_tasks(node))
    with submit_span(tasks) as with_context:
        by_id = {task.task_id: task for task in with_context}
        yield [part._replace(nodes=tuple(_replaced(node, by_id) for node in part.nodes)) for part in parts]


def part_error(error: TqError, part: SubmitWorkflow) -> TqError:
    """Copy an error, adding whether the workflow may run. It cannot without its last part."""
    is_last = part.offset + len(part.nodes) == part.total
    outcome = "may have been accepted" if is_last and error.outcome is Outcome.UNKNOWN else "was not accepted"
    text = f"workflow {ids.to_text(part.workflow_id)} {outcome}: {error.text}"
    return type(error)(text, retry_after_ms=error.retry_after_ms, leader=error.leader)


def _runnable_tasks(node: WorkflowNode) -> Iterator[TaskSpec]:
    if node.role == TASK:
        yield node.task
    elif node.on_error is not None:
        yield node.on_error.task


def _replaced(node: WorkflowNode, by_id: dict[bytes, TaskSpec]) -> WorkflowNode:
    if node.role == TASK:
        return node._replace(task=by_id[node.task.task_id])
    if node.on_error is None:
        return node
    return node._replace(on_error=node.on_error._replace(task=by_id[node.on_error.task.task_id]))
