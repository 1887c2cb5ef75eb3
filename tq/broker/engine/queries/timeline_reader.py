"""Handles GetTimeline. It reads a bounded number of rows, on the disk thread."""

from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.engine.component import Component
from tq.broker.engine.queries.batcher import ReadBatcher, as_reply
from tq.broker.engine.queries.runs import workflow_rows
from tq.broker.engine.queries.timeline import TaskHistory, build_timeline
from tq.broker.engine.queries.views import ViewReader, live_view
from tq.broker.machine.machine import Machine
from tq.broker.machine.records import EndedRecord, TaskExtras, extras_from_record
from tq.broker.machine.timeline import TimelineRecord, record_key
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import Durable, StepRecord
from tq.broker.machine.workflows.steps import with_child_outcome
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.errors import TaskNotFound
from tq.messages import GetTimeline, Timeline
from tq.messages.workflows import COMPENSATION, TASK, WAITING
from tq.model.ids import to_text
from tq.model.limits import TIMELINE_RECORDS_MAX, TIMELINE_STEPS_MAX
from tq.model.task import TaskView


class TimelineReader(Component):
    def __init__(self, store: Store, reads: ReadBatcher, machine: Machine) -> None:
        self._store = store
        self._reads = reads
        self._machine = machine
        self._views = ViewReader(store, machine.state.queue_types_by_number, count=reads.count_bytes)
        self._rows = workflow_rows(store)

    def handlers(self) -> HandlerTable:
        return {GetTimeline: self._get}

    def _get(self, peer: Peer, request: GetTimeline, on_reply: ReplyCallback) -> None:
        def read(result: Timeline | Exception | None) -> None:
            if result is None:
                text = f"no task {to_text(request.task_id)}; it was never submitted, or it has been purged"
                on_reply(TaskNotFound(text))
            else:
                on_reply(as_reply(result))

        task = self._machine.state.live_tasks.get(request.task_id)
        if task is None:
            self._reads.call(partial(self._of_ended, request.task_id), read, peer)
            return
        view, seq = live_view(self._machine, task), task.seq
        extras = None if task.extras is None else extras_from_record(task.extras.record())  # a copy
        self._reads.call(
            lambda: self._build(self._views.complete(view, seq, whole=False), seq, extras), read, peer
        )

    def _of_ended(self, task_id: bytes) -> Timeline | None:
        record, view = self._find_ended(task_id), self._views.ended(task_id, whole=False, with_result=False)
        if record is None or view is None:
            return None
        return self._build(view, record.seq, extras_from_record(record.extras))

    def _build(self, task: TaskView, seq: int, extras: TaskExtras | None) -> Timeline:
        extras = extras or TaskExtras()
        numbers = range(extras.timeline_records)[-TIMELINE_RECORDS_MAX:]
        stored = self._store.get_many(KV_TABLE, [record_key(seq, n) for n in numbers]) if numbers else []
        records = [TimelineRecord(*rows.unpack(row)) for row in stored if row is not None]
        omitted, steps = self._latest_steps(seq) if extras.is_owner else (0, [])
        is_cut = len(records) == TIMELINE_RECORDS_MAX < extras.timeline_records
        history = TaskHistory(
            task, records, is_cut, steps, self._follows_others(extras), extras.schedule_at_ms
        )
        return Timeline(build_timeline(history, self._machine.state.clock_ms), omitted)

    def _follows_others(self, extras: TaskExtras) -> bool:
        member = extras.member
        parent = self._rows.read(rows.owner_key(member.parent_seq)) if member is not None else None
        return bool(extras.dependencies) or (parent is not None and rows.unpack(parent)[0] != TASK)

    def _latest_steps(self, seq: int) -> tuple[int, list[StepRecord]]:
        """Return how many of a task's older steps the timeline leaves out, and its latest steps."""
        owner = self._rows.owner(seq) if self._rows.read(rows.owner_key(seq)) is not None else None
        if not isinstance(owner, Durable):
            return 0, []
        end = owner.steps if owner.rewind is None else owner.rewind.first  # the rest become timeline records
        first = max(0, end - TIMELINE_STEPS_MAX)
        stored = self._store.scan(KV_TABLE, rows.step_key(seq, first), rows.step_key(seq, end))
        return first, [self._with_child(StepRecord(*rows.unpack(row))) for _, row in stored]

    def _with_child(self, step: StepRecord) -> StepRecord:
        """Add to an open call its child's outcome, if the child has ended but the task has not been told."""
        if not step.child_id or step.state != WAITING:
            return step
        if (ended := self._find_ended(step.child_id)) is not None:
            return with_child_outcome(step, ended)
        sent = self._machine.state.live_tasks.get(step.child_id) if step.kind == COMPENSATION else None
        return step if sent is None else step._replace(created_ms=sent.created_ms)

    def _find_ended(self, task_id: bytes) -> EndedRecord | None:
        value = self._store.get(Table.ENDED, task_id)
        return None if value is None else unpack_ended(value)
