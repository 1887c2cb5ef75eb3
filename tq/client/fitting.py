"""Whether a broker would take a task, told before it is sent: one of many must not stand in the way of the others."""

from __future__ import annotations

from tq.errors import BadRequest, PayloadTooLarge
from tq.protocol.validate import check_request
from tq.task import EndedTask, TaskSpec
from tq.verbs import Import, Submit


def validation_problem(task: TaskSpec | EndedTask) -> str:
    """What is wrong with it, such as `max_retries: 1001 is out of range; 0 to 1000`; empty = nothing."""
    try:
        check_request(Submit((task,)) if isinstance(task, TaskSpec) else Import((task,)))
    except (BadRequest, PayloadTooLarge) as error:
        return error.text.replace("tasks[0].", "")
    return ""
