"""What task functions and signatures hand to their App, and what they need from it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar

from tq.app.handle import ClientProvider, Handle
from tq.app.namespace_checks import Origin, check_task
from tq.app.serialization import STANDARD_TYPES
from tq.app.value_types import ValueTypes
from tq.client.task import Task
from tq.clock import Clock
from tq.task import TaskSpec
from tq.workflow import Node

R = TypeVar("R")


class Prepared(Generic[R]):
    """A validated, serialized call with its task id, ready for `App.submit_many`."""

    __slots__ = ("app", "is_raw", "task", "types")

    def __init__(
        self, task: Task, *, is_raw: bool, types: ValueTypes = STANDARD_TYPES, app: Origin | None = None
    ) -> None:
        self.app = app
        self.task = task
        self.is_raw = is_raw
        self.types = types


def check_calls(sender: Origin, calls: Iterable[Prepared[R]], sent_with: str) -> None:
    """Apply `check_task` to the calls that other Apps have prepared."""
    others = {(call.app, call.task.task_type): None for call in calls if call.app is not sender}
    for owner, task_type in others:
        if owner is not None:
            check_task(sender, owner, task_type, sent_with)


class Submitter(ClientProvider, Protocol):
    """The part of an App that a sender uses."""

    clock: Clock

    @property
    def has_address(self) -> bool: ...

    def new_id(self) -> str: ...

    def new_ids(self, count: int) -> list[bytes]: ...

    def submit_specs(self, specs: list[TaskSpec]) -> list[str]: ...

    async def asubmit_specs(self, specs: list[TaskSpec]) -> list[str]: ...

    def submit_on_commit(self, call: Prepared[R]) -> Handle[R]: ...

    def submit_workflow(self, root: Node) -> str: ...

    async def asubmit_workflow(self, root: Node) -> str: ...
