"""Schedules of a task and of a workflow."""

from tq.messages import ScheduleSpec
from tq.messages.workflows import CHAIN, GROUP
from tq.model.task import TaskSpec
from tq.schedules.rules import check_schedule
from tq.schedules.templates import template_of
from tq.workflows.tree import Call, Composite

SPEC = ScheduleSpec("s", TaskSpec(bytes(16), "t", b"x", metadata={"a": "b"}), every_ms=1_000, missed="all")


def workflow_spec(width=2, **options):
    call = Call(TaskSpec(b"", "t"))
    task, nodes = template_of(Composite(CHAIN, (Composite(GROUP, (call,) * width), call), on_error=call))
    return check_schedule(SPEC._replace(task=task, workflow=nodes, **options))
