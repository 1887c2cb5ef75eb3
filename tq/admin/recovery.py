"""Sends the items of a backed-up namespace to a running cluster, and records what became of them.

Tasks keep their ids, and the broker ignores an id that it has. So a recovery changes no existing task, and
can be interrupted and repeated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from tq import messages
from tq.admin.offline import Exported
from tq.admin.session import call
from tq.errors import BadRequest, PayloadTooLarge, TaskNotFound
from tq.model.ids import to_text
from tq.model.task import CANCELLED, DEAD_LETTER, STATUS_OF_STATE, EndedTask, TaskSpec, TaskView
from tq.protocol.fields import FieldError
from tq.protocol.schemas import schema_of

if TYPE_CHECKING:
    from tq.client.sync.client import Client

BATCH_TASKS_MAX = 250
BATCH_BYTES_MAX = 4 * 1024**2
COUNTS = {
    "waiting": "unfinished tasks, submitted again",
    "workflow": "unfinished chains and groups, submitted again",
    "finished": "results, dead letters, and cancelled and expired tasks",
    "schedule": "schedules",
    "existing": "already in the cluster, and left as they are",
}
_TYPES: dict[str, type[tuple[Any, ...]]] = {"waiting": TaskSpec, "finished": EndedTask}
_REFUSALS = (BadRequest, PayloadTooLarge)


class Recovery:
    """Sends the items of a backed-up namespace to a cluster, and records the outcome of each.

    left_out, restarted: task id -> why it was not recovered, or the progress that it repeats.
    failed: task id -> what to do, if it was unfinished in the backup and is now dead-lettered or cancelled.
    known_queues: the backup's queues, if the selected one is not among them.
    """

    def __init__(self, client: Client | None, *, restarts: bool, is_dry: bool) -> None:
        """Prepare a recovery. `client` is None in a dry run for a namespace that does not exist."""
        self._client = client
        self._restarts = restarts
        self._is_dry = is_dry
        self.counts: Counter[str] = Counter()
        self.left_out: dict[str, str] = {}
        self.restarted: dict[str, str] = {}
        self.failed: dict[str, str] = {}
        self.notes: list[str] = []
        self.known_queues: Sequence[str] | None = None
        self._selected: set[bytes] = set()
        self._batch: list[Exported] = []
        self._batch_bytes = 0
        self._schedule_names: set[str] | None = None

    def run(self, items: Iterable[Exported], advance: Callable[[int], None]) -> None:
        """Send the recovered items to the cluster.

        Raises TqError if the broker is unavailable or a quota is full. The records stay valid.
        """
        for item in items:
            advance(1)
            if item.kind == "outside":
                self._check_state(item, self._state_of(item.task_id))
                continue
            self._selected.add(item.task_id)
            if item.kind in _TYPES and not item.text and not self._missing_dependency(item):
                self._add_to_batch(item)
                continue
            self._flush()
            if item.kind == "note":
                self.notes.append(item.text)
            elif item.kind == "unknown_queue":
                self.known_queues = item.value
            elif item.kind == "schedule":
                self._send_schedule(_decode(messages.ScheduleSpec, item.value))
            else:
                self._send_alone(item)
        self._flush()

    def _leave_out(self, item: Exported, reason: str) -> None:
        self.left_out[to_text(item.task_id)] = f"{item.label}: {reason}"

    def _missing_dependency(self, item: Exported) -> str:
        """Describe a dependency that the cluster neither has nor is getting, or return an empty string."""
        for each in item.dependencies:
            is_left_out = to_text(each) in self.left_out
            if (is_left_out or each not in self._selected) and self._state_of(each) is None:
                why = "was left out" if is_left_out else "is missing; recover its queue first"
                return f"it depends on the task {to_text(each)}, which {why}"
        return ""

    def _check_state(self, item: Exported, state: int | None) -> None:
        if item.kind == "finished" or state not in (DEAD_LETTER, CANCELLED):
            return
        task_id = to_text(item.task_id)
        advice = f"to run it, use `tq-admin retry {task_id}`"
        if item.dependencies:  # a task does not wait for one that was created after it
            advice += f", but only once these have completed: {', '.join(map(to_text, item.dependencies))}"
        self.failed[task_id] = f"{item.label}: {STATUS_OF_STATE[state]}; {advice}"

    def _add_to_batch(self, item: Exported) -> None:
        is_full = len(self._batch) == BATCH_TASKS_MAX or self._batch_bytes + item.size > BATCH_BYTES_MAX
        if self._batch and (is_full or self._batch[0].kind != item.kind):
            self._flush()
        self._batch.append(item)
        self._batch_bytes += item.size

    def _flush(self) -> None:
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        if batch:
            self._send_batch(batch)

    def _send_batch(self, batch: Sequence[Exported]) -> None:
        """Send a batch of tasks.

        A batch is atomic, so one that is refused is halved until the refused tasks are alone.
        """
        kind = batch[0].kind
        try:
            existing = self._send_tasks(kind, batch)
        except _REFUSALS as error:
            if len(batch) == 1:
                self._leave_out(batch[0], self._missing_dependency(batch[0]) or error.text)
            else:
                self._send_batch(batch[: len(batch) // 2])
                self._send_batch(batch[len(batch) // 2 :])
            return
        self.counts["existing"] += existing
        self.counts[kind] += (
            len(batch) - existing - sum(to_text(each.task_id) in self.left_out for each in batch)
        )

    def _send_tasks(self, kind: str, batch: Sequence[Exported]) -> int:
        """Send tasks, and return how many of them the cluster had already."""
        tasks = tuple(_decode(_TYPES[kind], item.value) for item in batch)
        if self._is_dry or self._client is None:
            return sum(map(self._exists, batch))
        if kind == "finished":
            return call(self._client, messages.Import(tasks), messages.Changed).skipped
        existing = 0
        reply = call(self._client, messages.Submit(tasks), messages.Submitted)
        for found in reply.existing:
            item = batch[found.position]
            if found.task_id == item.task_id:
                existing += 1
            else:
                self._leave_out(item, f"the task {to_text(found.task_id)} now has its unique key")
        for item, state in zip(batch, reply.states, strict=True):
            if to_text(item.task_id) not in self.left_out:
                self._check_state(item, state)
        return existing

    def _send_alone(self, item: Exported) -> None:
        """Handle a workflow, a task with progress or one that cannot be recovered."""
        task_id, is_allowed = to_text(item.task_id), item.kind != "lost" and (self._restarts or not item.text)
        if self._exists(item):
            self.counts["existing"] += 1
            if item.kind == "workflow" and len(item.value) > 1:
                self._send_workflow(item)  # an earlier recovery may have sent only some of the parts
            return
        if not is_allowed:
            hint = "" if item.kind == "lost" else "it had progress that --restart would repeat; "
            self._leave_out(item, hint + item.text)
            return
        if missing := self._missing_dependency(item):
            self._leave_out(item, missing)
            return
        if item.text:
            # Recorded first, because a request that is interrupted may still take effect.
            condition = "; only if it is retried" if item.kind == "finished" else ""
            self.restarted[task_id] = f"{item.label}: {item.text}{condition}"
        if item.kind == "workflow":
            self.counts["workflow"] += self._send_workflow(item)
        else:
            self._send_batch([item])
        if task_id in self.left_out:
            self.restarted.pop(task_id, None)

    def _send_workflow(self, item: Exported) -> bool:
        if self._is_dry or self._client is None:
            return True
        try:
            for part in item.value:
                call(self._client, _decode(messages.SubmitWorkflow, part), messages.TaskRef)
        except _REFUSALS as error:
            self._leave_out(item, error.text)
            return False
        return True

    def _send_schedule(self, spec: messages.ScheduleSpec) -> None:
        if self._schedule_names is None:
            self._schedule_names = self._list_schedules()
        if spec.name in self._schedule_names:
            self.counts["existing"] += 1
            return
        try:
            if self._client is not None and not self._is_dry:
                call(self._client, messages.SetSchedule(spec), messages.ScheduleView)
        except _REFUSALS as error:
            self.notes.append(f"the schedule {spec.name!r}: {error.text}")
        else:
            self.counts["schedule"] += 1

    def _list_schedules(self) -> set[str]:
        names: set[str] = set()
        start = ""
        while self._client is not None:
            page = call(self._client, messages.ListSchedules(start), messages.SchedulePage)
            names.update(each.name for each in page.schedules)
            if not (start := page.next_start):
                break
        return names

    def _exists(self, item: Exported) -> bool:
        """Whether the cluster has this task already.

        If it has failed there, it is also listed for the report.
        """
        self._check_state(item, state := self._state_of(item.task_id))
        return state is not None

    def _state_of(self, task_id: bytes) -> int | None:
        if self._client is None:
            return None
        try:
            return call(self._client, messages.GetTask(task_id, with_result=False), TaskView).state
        except TaskNotFound:
            return None


def _decode(cls: type[tuple[Any, ...]], row: object) -> Any:
    try:
        return schema_of(cls).read(row)
    except FieldError as invalid:
        raise invalid.error() from None
