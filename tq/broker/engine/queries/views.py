"""Builds the `TaskView` that clients see, from memory and the store."""

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

from tq.broker.engine.commit.codec import unpack_attempt, unpack_ended, unpack_metadata
from tq.broker.engine.queries.activity import ended_activity, live_activity
from tq.broker.engine.queries.chain_results import is_packed_chain_result
from tq.broker.engine.queries.error_text import complete_reason
from tq.broker.engine.queries.runs import find_run_id, workflow_rows
from tq.broker.engine.workflows.holds import WarmWait
from tq.broker.engine.workflows.inputs import delivered_payload
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.flow.debounce import as_sent
from tq.broker.machine.machine import Machine
from tq.broker.machine.parking import parking_of
from tq.broker.machine.progress import read_progress
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.records import EndedRecord, LiveTask, Member, TaskExtras, extras_from_record
from tq.broker.machine.sessions import Session
from tq.broker.machine.workflows.saved_exceptions import saved_exception
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.messages.workflows import TASK
from tq.model.options import VIEW_OPTIONS
from tq.model.payloads import without_secrets
from tq.model.retry import DEFAULT_RETRY
from tq.model.task import (
    ATTEMPTS_SHOWN_MAX,
    COMPLETED,
    DEAD_LETTER,
    IN_PROGRESS,
    LOGS_SHOWN_MAX,
    NO_COUNTERS,
    PENDING,
    Attempt,
    Cause,
    Counters,
    TaskView,
)

_STORED_OPTIONS = tuple(option.field for option in VIEW_OPTIONS if option.field in TaskExtras.__slots__)


def _stored_options(extras: TaskExtras) -> dict[str, Any]:
    """Return the fields of a TaskView that the extras hold."""
    options = {field: getattr(extras, field) for field in _STORED_OPTIONS}
    if extras.flow is not None:
        options["flow"] = as_sent(extras.flow)
    return options


_RESET_COUNTERS = Counters()
"""Zero counters that mark a task as having earlier attempts, since they are not the object NO_COUNTERS."""
_NO_EXTRAS = TaskExtras()
_NO_OPTIONS = _stored_options(_NO_EXTRAS)


def live_view(
    machine: Machine, task: LiveTask, progress: tuple[int, str] | None = None, *, warm: WarmWait | None = None
) -> TaskView:
    """Build the in-memory part of a view, on the loop. `ViewReader.complete` adds the stored part."""
    is_warm = warm is not None and task.state == IN_PROGRESS
    view = _with_rows(machine, task, _view(task, machine.wait_reason(task, is_warm=is_warm), progress))
    if warm is not None and is_warm:
        view = view._replace(state=warm.state, updated_ms=warm.since_ms, schedule_at_ms=warm.due_ms)
    activity = live_activity(machine.state.workflows.stored, task, is_warm=is_warm)
    return view._replace(activity=activity) if activity else view


def purged_view(task: LiveTask) -> TaskView:
    """Build a view of a task that ended without a result and whose rows are already deleted."""
    reason = "it was purged"
    return _view(task, reason, None)._replace(error=reason, ended_ms=task.updated_ms)


class PageViews:
    """Builds the views of unfinished tasks for one page.

    It works out only once per type why they are pending.
    """

    def __init__(self, machine: Machine, warm: Mapping[bytes, WarmWait]) -> None:
        self._warm = warm
        self._machine = machine
        self._why_pending: dict[int, str] = {}
        """The reason why tasks are pending, cached by the number of their queue and task type."""

    def of(self, task: LiveTask, progress: tuple[int, str] | None = None) -> TaskView:
        is_plain = task.attempts <= 1 and (task.extras is None or task.extras.parking is None)
        if task.state != PENDING or not is_plain or task.seq in task.policy.queue_type.keyed:
            return live_view(self._machine, task, progress, warm=self._warm.get(task.task_id))
        queue_type = task.policy.queue_type.number
        reason = self._why_pending.get(queue_type)
        if reason is None:
            reason = self._why_pending[queue_type] = self._machine.wait_reason(task)
        return _with_rows(self._machine, task, _view(task, reason, progress))


def _with_rows(machine: Machine, task: LiveTask, view: TaskView) -> TaskView:
    """Add to a view its top-level task, and the stored progress unless the running attempt has reported."""
    if (extras := task.extras) is None:
        return view
    rows = machine.state.workflows.stored
    if extras.has_progress and view.progress is None:
        view = view._replace(progress=read_progress(rows, task))
    return view if extras.member is None else view._replace(run_id=find_run_id(rows, extras.member))


def _view(task: LiveTask, reason: str, progress: tuple[int, str] | None) -> TaskView:
    policy, counters = task.policy, task.counters
    if counters is NO_COUNTERS and (task.attempts > (task.lease is not None) or parking_of(task)):
        counters = _RESET_COUNTERS
    # Positional, because keyword arguments would double the cost per listed task.
    view = TaskView(
        task.task_id,
        policy.queue_type.task_type,
        policy.queue_type.queue,
        task.state,
        reason,
        policy.priority,
        task.created_ms,
        task.updated_ms,
        task.due_ms,
        policy.timeout_ms,
        policy.max_retries,
        counters.errors + counters.timeouts,
        "",
        counters=counters,
        retry=policy.retry_policy,
    )
    return view if task.lease is None and task.extras is None else _with_more(view, task, progress)


def _with_more(view: TaskView, task: LiveTask, progress: tuple[int, str] | None) -> TaskView:
    """Add to a view the task's optional settings, its lease and its progress."""
    lease, extras = task.lease, task.extras
    if extras is not None:
        options = _stored_options(extras)
        options["schedule_at_ms"] = task.due_ms or extras.schedule_at_ms
        view = view._replace(**options)
    if lease is not None:
        view = view._replace(
            worker_id=lease.worker_id,
            attempts=(Attempt(task.attempts, lease.worker_id, lease.token, lease.started_ms),),
            started_ms=lease.started_ms,
            token=lease.token,
            progress=progress,
        )
    return view


def has_past_attempts(view: TaskView) -> bool:
    """Whether the store has finished attempts for this live task."""
    return view.counters is not NO_COUNTERS


class ViewReader:
    """Builds views from stored rows. Runs on the disk thread, so it sees all earlier writes."""

    def __init__(
        self,
        store: Store,
        queue_types: dict[int, ReadyQueue],
        *,
        count: Callable[[int], None],
        lists_attempts: bool = True,
        sessions: Mapping[bytes, Session] | None = None,
    ) -> None:
        """Create the reader.

        count: receives the size of every result and payload read. lists_attempts: if not, only a task's last
        past attempt is read, for its error. sessions: the machine's, to tell whether a cancelled task still
        runs.
        """
        self._sessions = {} if sessions is None else sessions
        self._lists_attempts = lists_attempts
        self._count = count
        self._store = store
        self._queue_types = queue_types
        self._workflows = workflow_rows(store)

    def complete(
        self,
        view: TaskView,
        seq: int,
        *,
        whole: bool,
        with_payload: bool = False,
        member: Member | None = None,
    ) -> TaskView:
        """Add past attempts and the last error to a live view; `whole` adds metadata and payload size."""
        if has_past_attempts(view):
            past = self._attempts(seq, with_logs=whole)
            error = past[-1].error if past else ""
            if past and view.attempts and past[-1].number == view.attempts[0].number:
                past = past[:-1]  # the run that parked it
            view = view._replace(attempts=(past + view.attempts)[-ATTEMPTS_SHOWN_MAX:], error=error)
        return self._with_body(view, seq, member, with_payload=with_payload) if whole else view

    def ended(
        self, task_id: bytes, *, whole: bool, with_payload: bool = False, with_result: bool = True
    ) -> TaskView | None:
        """Return the view of a finished task, or None if there is none with this id."""
        value = self._store.get(Table.ENDED, task_id)
        if value is None:
            return None
        record = unpack_ended(value)
        queue_type = self._queue_types.get(record.queue_type)
        if queue_type is None:
            # The task was deleted and its queue type freed after this read was queued.
            return None
        has_past = record.attempts > 1 or record.state != COMPLETED
        past = self._attempts(record.seq, with_logs=whole) if has_past else ()
        view = ended_view(task_id, record, queue_type, past)
        if record.state == COMPLETED and (with_result or whole):
            result = self._result(record.seq)
            self._count(len(result))
            view = view._replace(result=result if with_result else None, result_bytes=len(result))
            if whole and record.member and is_packed_chain_result(self._store, record, result):
                view = view._replace(is_result_packed=True)
        if record.has_progress:
            view = view._replace(progress=read_progress(self._workflows, record))
        member = record.member
        if member is not None:
            view = view._replace(run_id=find_run_id(self._workflows, member))
        if record.state == DEAD_LETTER:
            view = self._with_cause(view, record)
            if with_result and (exception := saved_exception(self._workflows, self._find_ended, record)):
                self._count(len(exception))
                view = view._replace(exception=without_secrets(exception))
        if activity := ended_activity(self._workflows, self._sessions, task_id, record):
            view = view._replace(activity=activity)
        return self._with_body(view, record.seq, member, with_payload=with_payload) if whole else view

    def _with_cause(self, view: TaskView, record: EndedRecord) -> TaskView:
        """Add a dead letter's root cause. A chain or group makes no attempts, and shows that one's error."""
        is_composite = (member := record.member) is not None and member.role != TASK
        if not is_composite and not record.cause_id:
            return view
        error = self._last_error(record.cause_id or self._workflows.composite(record.seq).failed_id)
        return view._replace(
            state_reason=complete_reason(view.state_reason, error),
            error=error if error and is_composite else view.error,
            cause_id=record.cause_id or None,
        )

    def _find_ended(self, task_id: bytes) -> EndedRecord | None:
        value = self._store.get(Table.ENDED, task_id)
        return None if value is None else unpack_ended(value)

    def _last_error(self, task_id: bytes) -> str:
        """Return the error of a dead letter's last attempt, or an empty string for any other task."""
        record = self._find_ended(task_id)
        past = self._last_attempt(record.seq) if record is not None and record.state == DEAD_LETTER else ()
        return past[-1].error if past else ""

    def _result(self, seq: int) -> bytes:
        return self._store.get(Table.RESULT, keys.seq_key(seq)) or b""

    def _last_attempt(self, seq: int) -> tuple[Attempt, ...]:
        rows = self._store.scan(
            Table.ATTEMPT, keys.attempt_key(seq, 0), keys.attempt_key(seq + 1, 0), reverse=True
        )
        return tuple([unpack_attempt(value)._replace(logs="") for _, value in islice(rows, 1)])

    def _attempts(self, seq: int, *, with_logs: bool = False) -> tuple[Attempt, ...]:
        if not self._lists_attempts:
            return self._last_attempt(seq)
        rows = self._store.scan(Table.ATTEMPT, keys.attempt_key(seq, 0), keys.attempt_key(seq + 1, 0))
        attempts = [unpack_attempt(value) for _, value in rows]
        logged = [position for position, attempt in enumerate(attempts) if attempt.logs]
        for position in logged[:-LOGS_SHOWN_MAX] if with_logs else logged:
            attempts[position] = attempts[position]._replace(logs="")
        return tuple(attempts)

    def _with_body(self, view: TaskView, seq: int, member: Member | None, *, with_payload: bool) -> TaskView:
        key = keys.seq_key(seq)
        payload = self._store.get(Table.PAYLOAD, key) or b""
        if member is not None:
            payload = delivered_payload(view.task_id, member, payload, self._result)
        self._count(len(payload))
        return view._replace(
            metadata=unpack_metadata(self._store.get(Table.EXTRA, key)),
            payload=payload if with_payload else None,
            payload_bytes=len(payload),
        )


def views_from_entry(outcome: ApplyResult, tasks: dict[bytes, LiveTask]) -> dict[bytes, TaskView] | None:
    """Return what `ViewReader.ended` would read for tasks that an entry finished.

    Returns None if any of them needs the store: it failed, was retried, or belongs to a workflow.
    """
    result_table = Table.RESULT
    results = {seq: value for table, seq, value in outcome.writes if table is result_table}
    views = {}
    for task_id, task in tasks.items():
        record = outcome.archived.get(task_id)
        if record is None or record.state != COMPLETED or record.attempts > 1 or record.member:
            return None
        result = results.get(record.seq, b"")
        if record.seq != task.seq or not isinstance(result, bytes):
            return None  # a later command deleted it, and may have used its id again
        view = ended_view(task_id, record, task.policy.queue_type, ())
        views[task_id] = view._replace(result=result, result_bytes=len(result))
    return views


def ended_view(
    task_id: bytes, record: EndedRecord, queue_type: ReadyQueue, past: tuple[Attempt, ...]
) -> TaskView:
    """Build a finished task's view, without its result. past: its unsuccessful attempts."""
    counters = record.counters or NO_COUNTERS
    extras = extras_from_record(record.extras) or _NO_EXTRAS
    completed = record.state == COMPLETED
    if completed and record.attempts:  # a chain or group makes none
        last = Attempt(
            record.attempts,
            record.worker_id,
            record.token,
            record.started_ms,
            record.ended_ms,
            int(Cause.DONE),
        )
        past = (*past, last)
    error = past[-1].error if past and not completed else ""
    is_fatal = bool(past) and past[-1].cause == Cause.FATAL
    return TaskView(
        task_id=task_id,
        task_type=queue_type.task_type,
        queue=queue_type.queue,
        state=record.state,
        state_reason=complete_reason(record.reason, error) or "completed",
        priority=record.priority,
        created_ms=record.created_ms,
        updated_ms=record.ended_ms,
        timeout_ms=record.timeout_ms,
        max_retries=record.max_retries,
        # Neither a fatal error nor the failure that exhausted max_retries was retried.
        retry_count=min(counters.errors + counters.timeouts - is_fatal, record.max_retries),
        worker_id=record.worker_id,
        error=error if error or completed else record.reason,
        attempts=past[-ATTEMPTS_SHOWN_MAX:],
        counters=counters,
        started_ms=record.started_ms,
        ended_ms=record.ended_ms,
        token=record.token,
        retry=record.retry or DEFAULT_RETRY,
        **(_NO_OPTIONS if extras is _NO_EXTRAS else _stored_options(extras)),
    )
