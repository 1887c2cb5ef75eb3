"""The validation of a scheduled workflow, whose nodes any TCP client can write."""

import pytest

from tq.errors import BadRequest
from tq.messages.workflows import CHAIN, GROUP, TASK, WorkflowNode
from tq.model.task import TaskSpec
from tq.schedules.templates import OUTLINE_CHARS_MAX, check_template, outline, template_of
from tq.workflows.tree import Call, Composite


def node(number, role=TASK, parent=None, **fields):
    parent_id = None if parent is None else bytes([parent]) * 16
    return WorkflowNode(TaskSpec(bytes([number]) * 16, "t", **fields), role, parent_id)


@pytest.mark.parametrize(
    ("nodes", "text"),
    [
        ([node(1)], "must be the root"),
        ([node(1, CHAIN, 1)], "must be the root"),
        ([node(1, CHAIN), node(2)], "its parent"),
        ([node(1, CHAIN), node(2, TASK, 1), node(3, TASK, 2)], "its parent"),
        ([node(1, CHAIN), node(1, TASK, 1)], "used twice"),
        ([node(1, CHAIN), *(node(n + 1, CHAIN, n) for n in range(1, 33))], "nested"),
        ([node(1, CHAIN), node(2, TASK, 1, unique_key="k")], "unique"),
        ([node(1, CHAIN), node(2, TASK, 1, expires_at_ms=1)], "own expiry"),
        ([node(1, CHAIN), node(2, TASK, 1, schedule_at_ms=1)], "start time"),
        ([node(1, GROUP), node(2, TASK, 1), node(3, TASK, 1, delay_ms=1)], "delay"),
    ],
)
def test_template_that_cannot_run_is_rejected(nodes, text):
    with pytest.raises(BadRequest, match=text):
        check_template(tuple(nodes))


def test_equal_workflows_have_equal_templates():
    call, later = Call(TaskSpec(b"", "a")), Call(TaskSpec(b"", "b", delay_ms=5))
    flow = Composite(CHAIN, (Composite(GROUP, (call, call, Composite(CHAIN, (call, later)))), later), call)
    first, second = (check_template(template_of(flow)[1]) for _ in range(2))
    assert first == second
    assert outline(first) == "group(a * 2, chain(a, b)) | b"


def test_long_outline_is_cut():
    flow = Composite(GROUP, (Call(TaskSpec(b"", "a" * 255)),))
    assert len(outline(template_of(flow)[1])) == OUTLINE_CHARS_MAX
