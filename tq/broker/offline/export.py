"""Reads one namespace of a backup as the requests that would create its tasks and schedules again.

No request can store a step or half of a workflow. A task or workflow that had such progress is marked,
because it would start over. The members of a workflow and the children of a task go with their root.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, cast

from rocksdict import Cache, Rdict

from tq.broker.engine.commit.codec import unpack_attempt, unpack_ended, unpack_metadata, unpack_row
from tq.broker.engine.workflows.inputs import delivered_payload
from tq.broker.machine import kv_rows
from tq.broker.machine.flow.debounce import as_sent
from tq.broker.machine.flow.keys import OVERRIDE_PREFIX
from tq.broker.machine.namespaces import DEFAULT_NUMBER, NAMESPACES_KEY, NamespaceTable
from tq.broker.machine.records import Member, TaskExtras, decode_retry_policy, extras_from_record
from tq.broker.machine.schedules import SCHEDULE_PREFIX, Schedule, decode_schedule_spec
from tq.broker.machine.workflows import rows as workflow_rows
from tq.broker.rocksdb import rows
from tq.broker.rocksdb.integrity import open_verified
from tq.broker.storage import data_dir, keys, rocks
from tq.broker.tables import KV_TABLE, SHARED_TABLE_OF, Table
from tq.errors import NamespaceNotFound, TqError
from tq.messages.workflows import TASK, ErrorHandler
from tq.model.ids import new_id, to_text
from tq.model.metadata import RESTARTS, earlier_restarts
from tq.model.task import (
    BLOCKED,
    COMPLETED,
    DEAD_LETTER,
    NO_COUNTERS,
    RETRIES_MAX,
    RETRYING,
    SCHEDULED,
    STATUS_OF_STATE,
    EndedTask,
    FlowSpec,
    TaskSpec,
)
from tq.protocol.schemas import schema_of
from tq.workflows.results import find_reference, reference_in
from tq.workflows.tree import Call, Composite, Node, plan

CACHE_BYTES = 64 * 1024**2
RESULT_TTL_MS_MIN = 24 * 3600 * 1000
"""How long a recovered task's result is kept, so that a repeated recovery does not run it again."""
_LOST_INPUT = "it undoes a cancelled child, whose result cannot be passed to it again"


class Item(NamedTuple):
    """One thing exported from a backup's namespace, such as a task, a workflow or a schedule.

    kind: `settings`, `finished`, `waiting`, `workflow` or `schedule`, with what to send as `value`. Or `lost`
    for a task that cannot be recovered, or `note` for anything else, with the reason as `text`. Or `outside`
    for an unfinished task of another queue that may have failed with the selected one, or `unknown_queue`
    with the queues that exist as `value`.
    text: with a value, the progress that recovering it would repeat.
    label: the task's type and queue.
    dependencies: the tasks that it, or its members, waited for.
    """

    kind: str
    value: object = None
    task_id: bytes = b""
    text: str = ""
    label: str = ""
    dependencies: tuple[bytes, ...] = ()


class _Task(NamedTuple):
    """A task as read from a backup, before its large fields are added.

    spec: without payload, metadata and start time. due_ms: when it may start.
    """

    spec: TaskSpec
    seq: int
    state: int
    due_ms: int
    attempts: int
    extras: TaskExtras


def export_namespace(backup: Path, name: str, queue: str, now_ms: int) -> Iterator[Item]:
    """Yield the namespace's items, each after those that it depends on. An empty `queue` selects all.

    The backup is not modified. Raises NamespaceNotFound or StoreDamaged.
    """
    store = str(backup / data_dir.STORE_NAME)
    families = rocks.families_at(store)
    with open_verified(store, families, Cache(CACHE_BYTES)) as rdict:
        opened = {family.name: rdict.get_column_family(family.name) for family in families}
        try:
            directory = NamespaceTable()
            for _, record in _Tables(opened, DEFAULT_NUMBER).decoded(Table.META, NAMESPACES_KEY):
                directory.restore(record)
            if (namespace := directory.by_name.get(name)) is None:
                names = ", ".join(sorted(directory.by_name))
                raise NamespaceNotFound(f"the backup has no namespace {name!r}; it has {names}")
            yield Item("settings", namespace.settings)
            yield from _Reader(_Tables(opened, namespace.number), queue, now_ms).items()
        finally:
            for family in opened.values():
                family.close()


class _Tables:
    """One namespace's rows in a read-only database; see `storage.namespace`."""

    def __init__(self, families: dict[str, Rdict], number: int) -> None:
        is_shared = number != DEFAULT_NUMBER
        self._prefix = keys.namespace_prefix(number) if is_shared else b""
        self._families = {
            table: families.get((SHARED_TABLE_OF[table] if is_shared else table).value) for table in Table
        }

    def get(self, table: Table, key: bytes) -> bytes | None:
        family = self._families[table]
        return None if family is None else cast("bytes | None", family.get(self._prefix + key))

    def scan(self, table: Table, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        family, start = self._families[table], self._prefix + prefix
        if family is not None:
            for key, value in rows.ascending(family, start, keys.prefix_end(start) if start else None):
                yield key[len(self._prefix) :], value

    def decoded(self, table: Table, prefix: str = "") -> Iterator[tuple[Any, Any]]:
        return (unpack_row(table, *row) for row in self.scan(table, keys.name_key(prefix)))


class _Reader:
    def __init__(self, tables: _Tables, queue: str, now_ms: int) -> None:
        self._tables = tables
        self._queue = queue
        self._now_ms = now_ms
        self._queue_types = dict(tables.decoded(Table.KIND))
        self._workflows = workflow_rows.WorkflowRows(lambda key: tables.get(KV_TABLE, key))
        self._live_ids: set[bytes] = set()
        """The unfinished tasks so far. They come oldest first, and a dependency is older than its task."""
        self._unique_keys = 0
        """How many finished tasks still held a unique key."""

    def items(self) -> Iterator[Item]:
        queues = sorted({queue_type[0] for queue_type in self._queue_types.values()})
        if self._queue and self._queue not in queues:
            yield Item("unknown_queue", queues)
        for task_id, value in self._tables.scan(Table.ENDED):
            yield from self._finished(task_id, value)
        for seq, row in self._tables.decoded(Table.LIVE):
            task = self._live_task(seq, row)
            yield from self._unfinished(task)
            self._live_ids.add(task.spec.task_id)
        yield from self._schedules()
        yield from self._notes()

    def _is_selected(self, *specs: TaskSpec) -> bool:
        return not self._queue or any(spec.queue == self._queue for spec in specs)

    def _item(self, kind: str, members: list[_Task], value: object = None, text: str = "") -> Item:
        """Build an exported item. `members` starts with the task itself."""
        spec = members[0].spec
        queues = sorted({each.spec.queue for each in members if not _is_composite(each)}) or [spec.queue]
        dependencies = {one: None for each in members for one in self._awaited(each)}
        label = f"{spec.task_type} in {', '.join(queues)}"
        return Item(kind, value, spec.task_id, text, label, tuple(dependencies))

    def _finished(self, task_id: bytes, value: bytes) -> Iterator[Item]:
        record = unpack_ended(value)
        expiry = record.expiry_key()
        if record.has_parent or (expiry is not None and expiry[1] * 1000 <= self._now_ms):
            return
        task = self._ended_task(task_id, value)
        members = list(self._walk(task)) if self._queue or record.state != COMPLETED else [task]
        if not self._is_selected(*(each.spec for each in members)):
            return
        if _is_composite(task) and record.state != COMPLETED:
            yield self._item(
                "lost", members, text=f"the workflow had ended as {STATUS_OF_STATE[record.state]}"
            )
            return
        spec, result = self._with_body(task), self._result(record.seq)
        if reference_in(result) is not None:
            yield self._item("lost", members, text="it had completed, but its result is too large to copy")
            return
        if record.state != COMPLETED and self._loses_input(task):
            yield self._item("lost", members, text=_LOST_INPUT)
            return
        self._unique_keys += self._unique_ttl_ms(task) > 0
        counters, progress = record.counters or NO_COUNTERS, ""
        if record.state != COMPLETED:  # a retry would not find its steps
            progress = self._progress(members)
            spec = self._with_restarts(spec, task, starts_over=bool(progress))
        error, failures = record.reason, min(counters.errors + counters.timeouts, RETRIES_MAX + 1)
        attempt = self._tables.get(Table.ATTEMPT, keys.attempt_key(record.seq, record.attempts))
        if record.state == DEAD_LETTER and attempt is not None and (last := unpack_attempt(attempt)).error:
            error, failures = last.error, max(failures, 1)
        ended = EndedTask(
            task_id,
            spec.task_type,
            record.state,
            spec.payload,
            result,
            error,
            spec.queue,
            spec.priority,
            spec.timeout_ms,
            spec.max_retries,
            spec.retry,
            failures,
            record.worker_id,
            record.created_ms,
            record.started_ms,
            record.ended_ms,
            spec.metadata,
        )
        yield self._item("finished", members, ended, progress)

    def _unfinished(self, task: _Task) -> Iterator[Item]:
        member = task.extras.member
        if member is not None and member.parent_seq:
            is_orphan = member.parent_id not in self._live_ids
            if is_orphan and self._is_selected(*(each.spec for each in self._walk(task))):
                text = f"it is a compensation or child of the finished task {to_text(member.parent_id)}"
                yield self._item("lost", list(self._walk(task)), text=text)
            return
        members = list(self._walk(task))
        if not self._is_selected(*(each.spec for each in members)):
            if any(each.extras.is_owner or self._awaited(each) for each in members):
                yield self._item("outside", members)
            return
        progress = self._progress(members)
        if self._loses_input(task):
            yield self._item("lost", members, text=_LOST_INPUT)
        elif not _is_composite(task):
            yield self._item("waiting", members, self._to_submit(task, starts_over=bool(progress)), progress)
        elif not self._workflows.composite(task.seq).missing:  # otherwise its submit was not acknowledged
            try:
                parts = plan(self._node(task, is_raw=False, starts_over=bool(progress)), new_id)
            except TqError as error:
                yield self._item("lost", members, text=error.text)
            else:
                yield self._item("workflow", members, parts, progress)

    def _loses_input(self, task: _Task) -> bool:
        if _own_input(task) is None:
            return False
        return _is_composite(task) or find_reference(self._with_body(task).payload) is not None

    def _progress(self, members: list[_Task]) -> str:
        """Describe the progress that a recovered task, or a workflow with these members, would lose and
        repeat.
        """
        tasks = [each for each in members if not _is_composite(each)]
        steps = sum(self._workflows.durable(each.seq).steps for each in tasks if each.extras.is_owner)
        finished = sum(each.state >= COMPLETED for each in tasks) if _is_composite(members[0]) else 0
        counts = {"finished members": finished, "saved steps or signals": steps}
        return ", ".join(f"{label}: {count:,}" for label, count in counts.items() if count)

    def _walk(self, task: _Task) -> Iterator[_Task]:
        yield task
        for member, _ in self._members(task):
            yield from self._walk(member)

    def _members(self, task: _Task) -> Iterator[tuple[_Task, bool]]:
        """Yield each member of a chain or group, and whether its result is raw."""
        for position in range(self._workflows.composite(task.seq).members if _is_composite(task) else 0):
            child = self._workflows.child(task.seq, position)
            key = keys.seq_key(child.seq)
            if (row := self._tables.get(Table.LIVE, key)) is not None:
                yield self._live_task(*unpack_row(Table.LIVE, key, row)), child.is_raw
            else:
                row = self._tables.get(Table.ENDED, child.task_id)
                assert row is not None, "a member is kept as long as its parent"
                yield self._ended_task(child.task_id, row), child.is_raw

    def _node(self, task: _Task, *, is_raw: bool, starts_over: bool) -> Node:
        member = task.extras.member
        assert member is not None, "the task is part of a workflow"
        spec = self._to_submit(task, starts_over=starts_over)
        if member.role == TASK:
            if member.delay_ms and (member.input_seq or not member.is_started or task.state >= COMPLETED):
                spec = spec._replace(schedule_at_ms=0, delay_ms=member.delay_ms)
            return Call(spec, member.input_mode, is_raw)
        members = tuple(
            self._node(each, is_raw=raw, starts_over=starts_over) for each, raw in self._members(task)
        )
        on_error = None
        if (row := self._workflows.read(workflow_rows.handler_key(task.seq))) is not None:
            on_error = Call(*schema_of(ErrorHandler).read(workflow_rows.unpack(row)))
        tolerates_failures = self._workflows.composite(task.seq).tolerates_failures
        return Composite(member.role, members, on_error, spec.task_id, spec.result_ttl_ms, tolerates_failures)

    def _unique_ttl_ms(self, task: _Task) -> int:
        """Return how much longer the task holds its key, finished or not."""
        key = keys.name_key(task.extras.unique_key)
        if not key or (row := self._tables.get(Table.UNIQUE, key)) is None:
            return 0
        holder_id, until_ms = unpack_row(Table.UNIQUE, key, row)[1]
        return max(0, until_ms - self._now_ms) if holder_id == task.spec.task_id else 0

    def _with_restarts(self, spec: TaskSpec, task: _Task, *, starts_over: bool) -> TaskSpec:
        """Keep `ctx.restarts`, or raise it to a value that the task cannot have had.

        Adding one is not enough: the task may have been restarted or recovered since the backup, and nothing
        records how often. The time exceeds any such count.
        """
        restarts = earlier_restarts(spec.metadata) + task.extras.restarts
        if starts_over:
            restarts = max(restarts + 1, self._now_ms)
        return spec._replace(metadata={**spec.metadata, RESTARTS: str(restarts)}) if restarts else spec

    def _to_submit(self, task: _Task, *, starts_over: bool) -> TaskSpec:
        extras = task.extras
        # A debounced submit would replace the arguments of a newer task.
        flow = extras.flow and as_sent(extras.flow).without_debounce()
        return self._with_restarts(self._with_body(task), task, starts_over=starts_over)._replace(
            schedule_at_ms=task.due_ms,
            dependencies=self._awaited(task),
            expires_at_ms=0 if task.attempts else extras.expires_at_ms,
            unique_key=extras.unique_key,
            unique_ttl_ms=self._unique_ttl_ms(task),
            result_ttl_ms=extras.result_ttl_ms and max(extras.result_ttl_ms, RESULT_TTL_MS_MIN),
            flow=None if flow == FlowSpec() else flow,
        )

    def _awaited(self, task: _Task) -> tuple[bytes, ...]:
        return tuple(each for each in task.extras.dependencies if self._is_waiting_for(task, each))

    def _is_waiting_for(self, task: _Task, dependency: bytes) -> bool:
        """Whether a task still waits for a dependency.

        A dependency that has completed or is gone is resolved, and the cluster need not have it.
        """
        if task.state != BLOCKED or dependency in self._live_ids:
            return task.state == BLOCKED
        row = self._tables.get(Table.ENDED, dependency)
        return row is not None and (record := unpack_ended(row)).state != COMPLETED and record.seq < task.seq

    def _with_body(self, task: _Task) -> TaskSpec:
        key = keys.seq_key(task.seq)
        metadata = unpack_metadata(self._tables.get(Table.EXTRA, key) if task.extras.has_metadata else None)
        payload = self._tables.get(Table.PAYLOAD, key) or b""
        if (member := _own_input(task)) is not None:
            payload = delivered_payload(task.spec.task_id, member, payload, self._result)
        return task.spec._replace(payload=payload, metadata=metadata)

    def _result(self, seq: int) -> bytes:
        return self._tables.get(Table.RESULT, keys.seq_key(seq)) or b""

    def _live_task(self, seq: int, row: Any) -> _Task:
        """Decode an unfinished task's row; see `LiveTask.record`."""
        state, _, _, _, due_ms, attempts, _, extras_row = row[6:14]
        extras = extras_from_record(extras_row) or TaskExtras()
        if state not in (SCHEDULED, RETRYING) or self._is_suspended(seq, extras):
            due_ms = extras.schedule_at_ms if state == BLOCKED else 0
        spec = self._spec(*row[:5], decode_retry_policy(row[5]))
        return _Task(spec, seq, state, due_ms, attempts, extras)

    def _is_suspended(self, seq: int, extras: TaskExtras) -> bool:
        """Whether a task is suspended at a wait.

        A durable task that starts over does not wait for the end of its last sleep first.
        """
        owner = self._workflows.owner(seq) if extras.is_owner else None
        return isinstance(owner, workflow_rows.Durable) and owner.steps > 0

    def _ended_task(self, task_id: bytes, value: bytes) -> _Task:
        record = unpack_ended(value)
        extras = extras_from_record(record.extras) or TaskExtras()
        return _Task(self._spec(task_id, *record[1:6]), record.seq, record.state, 0, record.attempts, extras)

    def _spec(self, task_id: bytes, queue_type: int, *policy: Any) -> TaskSpec:
        queue, task_type = self._queue_types[queue_type][:2]
        options = dict(zip(("priority", "timeout_ms", "max_retries", "retry"), policy, strict=True))
        return TaskSpec(task_id, task_type, queue=queue, **options)

    def _schedules(self) -> Iterator[Item]:
        """Export the schedules that were set at run time.

        Workers declare the schedules in their code again.
        """
        for _, row in self._tables.decoded(Table.META, SCHEDULE_PREFIX):
            schedule = Schedule(spec := decode_schedule_spec(row[0]), *row[1:])
            if schedule.retired_ms or not self._is_selected(
                spec.task, *(node.task for node in spec.workflow)
            ):
                continue
            if schedule.is_paused:
                yield Item("note", text=f"the paused schedule {spec.name!r}")
            elif not schedule.is_declared:
                yield Item("schedule", spec)

    def _notes(self) -> Iterator[Item]:
        if self._unique_keys:
            text = f"the unique keys of finished tasks ({self._unique_keys:,}); a resend of one runs again"
            yield Item("note", text=text)
        for queue, _ in self._tables.decoded(Table.QUEUE):
            if self._queue in ("", queue):
                yield Item("note", text=f"the pause of the queue {queue!r}")
        for _, row in self._tables.decoded(Table.META, OVERRIDE_PREFIX):
            yield Item("note", text=f"the override of the {row[0]} {row[1]!r}")
        if count := kv_rows.Totals.unpack(self._tables.get(KV_TABLE, kv_rows.TOTALS_ROW)).keys:
            yield Item("note", text=f"the key-value store, where Celery keeps results (keys: {count:,})")


def _own_input(task: _Task) -> Member | None:
    """Return the member row of a stopped call's compensation, which has no parent to pass its input."""
    member = task.extras.member
    return member if member is not None and member.input_seq and not member.parent_seq else None


def _is_composite(task: _Task) -> bool:
    return task.extras.member is not None and task.extras.member.role != TASK
