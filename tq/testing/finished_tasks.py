"""What `tq_app` remembers of tasks, since retention deletes them as the virtual clock moves."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import NamedTuple

from tq.app.tasks.definition import Definition
from tq.app.values.encrypted_text import decrypt_reply
from tq.app.values.encryption import DecryptionFailed
from tq.app.values.object_store import OffloadFailed
from tq.app.values.serialization import unpack_arguments, unpack_result
from tq.app.values.stored import from_stored
from tq.client.info import TaskInfo
from tq.client.sync.client import Client
from tq.errors import BadRequest, TaskNotFound
from tq.model.task import CANCELLED, DEAD_LETTER, EXPIRED, STATUS_OF_STATE
from tq.workflows.tree import WORKFLOW_QUEUE

PAGE = 1_000
FIRST_PAGE = 10
"""The size of the first page. Most listings need only the newest few tasks."""


class Sent(NamedTuple):
    """A submitted task with decoded arguments. `result` is None until it completes."""

    task_id: str
    task_type: str
    status: str
    args: tuple[object, ...]
    kwargs: dict[str, object]
    result: object
    error: str


class FinishedTasks:
    """The latest known state of every task, oldest first."""

    def __init__(self, client: Callable[[], Client], find: Callable[[str], Definition | None]) -> None:
        """Read through `client`. find: returns the definition of a task type."""
        self._client = client
        self._find = find
        self._known: dict[str, TaskInfo] = {}
        self._listed: dict[str, None] = {}
        """The ids in the order of submission."""

    def read(self, task_id: str) -> Sent:
        """Return the task as it is now or, if it has been deleted, as it last was."""
        self._refresh(task_id)
        return self._decode(self._known[task_id])

    def tasks(self, task_type: str, status: str) -> list[Sent]:
        """List the tasks, without chains and groups. An empty filter matches all."""
        self._add_new()
        # The broker validates the status, and knows its synonyms.
        matching = {each.task_id for each in self._list(status=status, task_type=task_type)}
        found = [
            self.read(each.task_id)
            for each in [self._known[task_id] for task_id in self._listed]
            if task_type in ("", each.task_type) and each.queue != WORKFLOW_QUEUE
        ]
        return [each for each in found if each.task_id in matching or status in ("", each.status)]

    def catch_up(self, has_tasks: Callable[[int], bool]) -> None:
        """Record the new tasks and those that ended without running. `read` has recorded the others."""
        self._add_new()
        for state in filter(has_tasks, (DEAD_LETTER, CANCELLED, EXPIRED)):
            status = STATUS_OF_STATE[state]
            for each in self._list(status=status):
                if self._known.get(each.task_id, each).status != status:
                    self._refresh(each.task_id)

    def _refresh(self, task_id: str) -> None:
        with suppress(TaskNotFound):
            self._known[task_id] = self._client().get_task(task_id, with_payload=True)

    def _add_new(self) -> None:
        for each in reversed(list(takewhile(lambda each: each.task_id not in self._listed, self._list()))):
            self._listed[each.task_id] = None
            if each.task_id not in self._known:
                self._known[each.task_id] = each
                self._refresh(each.task_id)

    def _list(self, *, status: str = "", task_type: str = "") -> Iterator[TaskInfo]:
        """Yield tasks, newest first."""
        cursor = 0
        while True:
            limit = PAGE if cursor else min(FIRST_PAGE, PAGE)
            page = self._client().list_tasks(status=status, task_type=task_type, limit=limit, cursor=cursor)
            yield from page.tasks
            if not (cursor := page.next_cursor):
                return

    def _decode(self, info: TaskInfo) -> Sent:
        definition = self._find(info.task_type)
        payload, result = info.payload or b"", info.result
        if definition is not None:
            info = decrypt_reply(info, definition.encryption)
            with suppress(DecryptionFailed, OffloadFailed):  # the task's error gives the reason
                payload = from_stored(payload, definition)
            with suppress(DecryptionFailed, OffloadFailed):
                result = result and from_stored(result, definition)
        args: Sequence[object] = (payload,)
        kwargs: dict[str, object] = {}
        value: object = result
        if definition is None or not definition.is_raw:
            with suppress(BadRequest, OffloadFailed):  # the task's error gives the reason
                if definition is None:
                    args, kwargs = unpack_arguments(payload)
                else:
                    args, kwargs = definition.decode_arguments(payload, info.metadata)
            if result is not None:
                with suppress(BadRequest):
                    value = (
                        definition.unpack_result(result, definition.types)
                        if definition
                        else unpack_result(result)
                    )
        return Sent(info.task_id, info.task_type, info.status, tuple(args), kwargs, value, info.error)
