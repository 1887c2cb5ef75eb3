"""Tasks as returned by the clients, with string ids and datetimes."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple

from tq.errors import InvalidStatus, TaskFailed
from tq.messages import SearchMatch
from tq.model import ids
from tq.model.parsing import from_epoch_ms, parse_status
from tq.model.task import (
    BLOCKED,
    COMPLETED,
    PARKED_PREFIX,
    RETRYING,
    SCHEDULED,
    STATUS_OF_STATE,
    Attempt,
    Cause,
    Counters,
    State,
    TaskView,
)


class TaskInfo(NamedTuple):
    """A snapshot of a task. `view` is the raw reply; the properties convert it to Python types.

    match: in search results, where the text was found.
    """

    view: TaskView
    match: SearchMatch | None = None

    @property
    def task_id(self) -> str:
        return ids.to_text(self.view.task_id)

    @property
    def task_type(self) -> str:
        return self.view.task_type

    @property
    def queue(self) -> str:
        return self.view.queue

    @property
    def status(self) -> str:
        """The status string, such as pending, in_progress, completed or failed (waiting for a retry)."""
        return self.view.status

    @property
    def state(self) -> State:
        return State(self.view.state)

    @property
    def state_reason(self) -> str:
        """Why the task is waiting, or why it finished."""
        return self.view.state_reason

    @property
    def is_parked(self) -> bool:
        """Whether the task is parked: it waits for a compatible release, a repaired store or a retry.

        `state_reason` says why, and `error` has the details.
        """
        return not self.view.has_ended and self.view.state_reason.startswith(PARKED_PREFIX)

    @property
    def has_ended(self) -> bool:
        return self.view.has_ended

    @property
    def succeeded(self) -> bool:
        return self.view.state == COMPLETED

    @property
    def priority(self) -> int:
        return self.view.priority

    @property
    def result(self) -> bytes | None:
        """The task's result, or None until it has completed.

        If a group's result exceeds 8 MiB, this is only a reference to it; use `wait_for_result`.
        """
        return self.view.result

    @property
    def payload(self) -> bytes | None:
        """The task's payload, or None unless it was requested with `with_payload`."""
        return self.view.payload

    @property
    def arguments(self) -> str:
        """A one-line summary of the payload. Only search results have it."""
        return self.view.arguments

    @property
    def error(self) -> str:
        """The latest error, including its traceback, or an empty string."""
        return self.view.error

    @property
    def cause(self) -> Cause | None:
        """Why the last finished attempt ended, or None if there is none."""
        ended = [attempt for attempt in self.view.attempts if attempt.ended_ms]
        return Cause(ended[-1].cause) if ended else None

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        return self.view.attempts

    @property
    def counters(self) -> Counters:
        return self.view.counters

    @property
    def retry_count(self) -> int:
        return self.view.retry_count

    @property
    def max_retries(self) -> int:
        return self.view.max_retries

    @property
    def timeout(self) -> timedelta:
        return timedelta(milliseconds=self.view.timeout_ms)

    @property
    def worker_id(self) -> str:
        return self.view.worker_id

    @property
    def progress(self) -> tuple[float, str] | None:
        """The last progress report, until the task completes: a fraction from 0 to 1 and a message."""
        report = self.view.progress
        return (report[0] / 1000, report[1]) if report is not None else None

    @property
    def dependencies(self) -> tuple[str, ...]:
        return tuple(ids.to_text(task_id) for task_id in self.view.dependencies)

    @property
    def run_id(self) -> str | None:
        """The top-level task, chain or group that the task is part of, if it has a parent."""
        return ids.to_text(self.view.run_id) if self.view.run_id else None

    @property
    def cause_id(self) -> str | None:
        """If the task was dead-lettered because a member or child failed, the id of the root cause."""
        return ids.to_text(self.view.cause_id) if self.view.cause_id else None

    @property
    def metadata(self) -> dict[str, str]:
        return dict(self.view.metadata)

    @property
    def created_at(self) -> datetime | None:
        return from_epoch_ms(self.view.created_ms)

    @property
    def updated_at(self) -> datetime | None:
        return from_epoch_ms(self.view.updated_ms)

    @property
    def schedule_at(self) -> datetime | None:
        return from_epoch_ms(self.view.schedule_at_ms)

    @property
    def started_at(self) -> datetime | None:
        return from_epoch_ms(self.view.started_ms)

    @property
    def ended_at(self) -> datetime | None:
        return from_epoch_ms(self.view.ended_ms)

    @property
    def expires_at(self) -> datetime | None:
        return from_epoch_ms(self.view.expires_at_ms)

    @property
    def result_ttl(self) -> float | None:
        """Seconds that the task is kept after it completes, or None for the broker's retention."""
        return self.view.result_ttl_ms / 1000 or None

    def result_or_raise(self) -> bytes:
        """Return the task's result. Raises TaskFailed unless the task has completed."""
        if self.succeeded:
            return self.view.result or b""
        raise self.failure()

    def failure(self) -> TaskFailed:
        """Return the error that describes a task that ended without a result."""
        failure = TaskFailed(
            failure_text(self),
            task_id=self.task_id,
            status=self.status,
            cause=self.cause.name.lower() if self.cause is not None else "",
            error=self.error,
        )
        if self.view.exception:
            failure._exception = self.view.exception
        return failure

    def __repr__(self) -> str:
        return f"TaskInfo({self.task_id} {self.task_type!r} {self.status})"


@dataclass(frozen=True, slots=True)
class Restarted:
    """Tells the reader of a task's stream that the task was retried.

    Discard the values that you have read so far, because the new attempt emits from the start.
    """

    attempt: int


@dataclass(frozen=True, slots=True)
class _TaskPage:
    """A page that has the length of its `tasks`, and iterates over them."""

    tasks: tuple[TaskInfo, ...]

    def __len__(self) -> int:
        return len(self.tasks)

    def __iter__(self) -> Iterator[TaskInfo]:
        return iter(self.tasks)


@dataclass(frozen=True, slots=True)
class TaskList(_TaskPage):
    """One page from `Client.list_tasks`, out of `total` matching tasks. `next_cursor` is 0 on the last page.

    With other filters than status, type and queue, `total` may count only the matches that this request saw.
    """

    total: int
    next_cursor: int


@dataclass(frozen=True, slots=True)
class SearchResult(_TaskPage):
    """The matches that `Client.search_tasks` found among `scanned` tasks. `next_cursor` is 0 at the end."""

    scanned: int
    next_cursor: int


def failure_text(task: TaskInfo) -> str:
    """Format a summary line, followed by as much of the worker's error as that line does not have."""
    summary = f"task {task.task_id} {task.task_type!r} is {task.status}"
    reason, error = task.state_reason, task.error
    if task.cause is not None:
        cause = task.cause.name.lower()
        summary, reason = f"{summary} ({cause})", reason.removeprefix(f"{cause}: ")
    if reason and error.startswith(reason):
        return f"{summary}: {error}"
    summary += f": {reason}" if reason else ""
    if reason.endswith(error):
        return summary
    headline = error.partition("\n")[0]
    return summary + (error.removeprefix(headline) if reason.endswith(headline) else f"\n{error}")


def state_of(status: str | State) -> int:
    """Convert a status string to its state number. Raises BadRequest listing the valid strings."""
    return parse_status(status)


def describe_status(task: TaskView | TaskInfo) -> str:
    """Say why a task has not ended, to follow the word "is"."""
    if task.state_reason.startswith(PARKED_PREFIX):
        if task.state == State.BLOCKED:  # it awaits a retry, as its reason says
            return task.state_reason
        return f"{task.state_reason}. It goes on when the deploy is rolled back or fixed"
    if task.state == State.RETRYING:
        headline = task.error.partition("\n")[0]
        return f"retrying: {task.state_reason}" + (f"; the last error: {headline}" if headline else "")
    return f"{task.status}: {task.state_reason}".removesuffix(": ")


def due_ms_of(view: TaskView) -> int:
    """Return when a delayed, snoozed or retrying task is due. Raises InvalidStatus for any other."""
    if view.state in (SCHEDULED, RETRYING, BLOCKED) and view.schedule_at_ms:
        return view.schedule_at_ms
    reason = f": {view.state_reason}" if view.state_reason else ""
    status = STATUS_OF_STATE[view.state]
    raise InvalidStatus(f"task {ids.to_text(view.task_id)} has no delay to change; it is {status}{reason}")
