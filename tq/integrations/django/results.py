"""Converts between Django's tasks and results and tq's."""

import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, TypeAlias

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from tq import BadRequest, Cause, Priority, State, TaskInfo
from tq.app.framework import without_cure
from tq.app.framework.sending import ValueOwner, from_stored
from tq.integrations.django.tasks_api import base, is_task, loaded
from tq.model.task import Attempt

BACKEND_KEY = "django_backend"
"""The metadata entry that holds the alias in TASKS."""
RUN_AFTER_KEY = "django_run_after"
"""The metadata entry that holds `run_after` in ISO 8601, since a delivery has no scheduled time."""
ENQUEUED_AT_KEY = "django_enqueued_at"
"""The metadata entry that holds the time of the call in ISO 8601. The broker has only that of the submit."""
CLASS_NOTE = "Exception class: "
"""Starts the note that carries an exception's import path in the stored traceback."""

type DjangoTask = base.Task[..., Any]
TaskResult: TypeAlias = "base.TaskResult[..., Any]"

_CLASS_NOTE_LINE = re.compile(rf"^[ |]*{CLASS_NOTE}([\w.]+)$\n?", re.MULTILINE)
_TASK_FAILED = "tq.errors.TaskFailed"
_FAILURES = (Cause.ERROR, Cause.TIMEOUT, Cause.CRASH, Cause.LEASE_LOST, Cause.FATAL)
_STATUS_OF_STATE = {
    State.IN_PROGRESS: "RUNNING",
    State.COMPLETED: "SUCCESSFUL",
    State.DEAD_LETTER: "FAILED",
    State.CANCELLED: "FAILED",
    State.EXPIRED: "FAILED",
}
"""Django's status for each of tq's states. Every other state is READY."""


def encode_call(result: TaskResult) -> bytes:
    return json.dumps({"args": result.args, "kwargs": result.kwargs}, separators=(",", ":")).encode()


def decode_call(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments in a payload. Raises BadRequest."""
    with suppress(ValueError, RecursionError):
        call = json.loads(payload or b"{}")
        if isinstance(call, dict) and call.keys() <= {"args", "kwargs"}:
            args, kwargs = call.get("args", []), call.get("kwargs", {})
            if isinstance(args, list) and isinstance(kwargs, dict):
                return args, kwargs
    raise BadRequest('the payload of a Django task is JSON: {"args": [...], "kwargs": {...}}')


def find_task(path: str) -> DjangoTask:
    """Import the Task that a task type names. Raises BadRequest if it names anything else."""
    parts = path.split(".")
    # Importing a package's __main__ would run a program.
    if len(parts) < 2 or "__main__" in parts or not all(parts):
        raise BadRequest(f"{path!r} is not the import path of a Django task")
    try:
        found: DjangoTask = import_string(path)
    except ImportError as error:
        raise BadRequest(f"the Django task {path!r} cannot be imported: {error}") from error
    if not is_task(found):
        raise BadRequest(f"{path!r} is a {type(found).__name__}, not a Django task; decorate it with @task")
    return found


def metadata_of(result: TaskResult) -> dict[str, str]:
    times = {RUN_AFTER_KEY: result.task.run_after, ENQUEUED_AT_KEY: result.enqueued_at}
    entries = {key: as_aware(time).isoformat() for key, time in times.items() if time is not None}
    return {BACKEND_KEY: result.backend} | entries


def as_aware(time: datetime) -> datetime:
    return timezone.make_aware(time, timezone.get_default_timezone()) if timezone.is_naive(time) else time


def enqueued_at(metadata: dict[str, str], created_at: datetime | None) -> datetime | None:
    return _time_in(metadata, ENQUEUED_AT_KEY) or created_at


def _time_in(metadata: dict[str, str], key: str) -> datetime | None:
    with suppress(KeyError, ValueError, OverflowError):  # any sender can set the entry
        return _like_now(datetime.fromisoformat(metadata[key]).astimezone(UTC))
    return None


def as_enqueued(
    task: DjangoTask, queue: str, priority: int, metadata: dict[str, str], run_after_ms: int = 0
) -> DjangoTask:
    """Return the task with the options that it was enqueued with, if the settings still allow them."""
    django_priority = max(base.TASK_MIN_PRIORITY, min(base.TASK_MAX_PRIORITY, priority - Priority.NORMAL))
    run_after = _time_in(metadata, RUN_AFTER_KEY) or to_datetime(run_after_ms)
    backend = metadata.get(BACKEND_KEY, task.backend)
    if not run_after and (django_priority, queue, backend) == (task.priority, task.queue_name, task.backend):
        return task  # `using` would validate it again
    try:
        return task.using(priority=django_priority, queue_name=queue, run_after=run_after, backend=backend)
    except (ImproperlyConfigured, *loaded("exceptions", "TaskException")):
        return task


def new_result(
    task: DjangoTask, task_id: str, args: Any, kwargs: Any, enqueued_at: datetime | None
) -> TaskResult:
    """Return a READY result. Raises TypeError or ValueError if the arguments are not JSON values."""
    return base.TaskResult(
        task=task,
        id=task_id,
        status=base.TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def update(result: TaskResult, **fields: object) -> None:
    """Change a result in place, as Django's own backends do: the class is frozen."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def mark_started(result: TaskResult, first: datetime | None, last: datetime | None) -> None:
    """Set the times of the attempts. The sender's clock may be ahead of the one that timed them."""
    earliest = min(filter(None, (result.enqueued_at, first)), default=None)
    update(result, enqueued_at=earliest, started_at=first, last_attempted_at=last)


def result_of(info: TaskInfo, owner: ValueOwner) -> TaskResult:
    """Convert a task that was read with its payload. Raises BadRequest unless it is a Django task."""
    view, attempts = info.view, info.attempts
    args, kwargs = decode_call(from_stored(info.payload or b"", owner))
    # A retry moves the scheduled time. A sender that records the time of the call also records `run_after`.
    scheduled_ms = 0 if attempts and ENQUEUED_AT_KEY in info.metadata else view.schedule_at_ms
    task = as_enqueued(find_task(info.task_type), info.queue, info.priority, info.metadata, scheduled_ms)
    called_at = enqueued_at(info.metadata, to_datetime(view.created_ms))
    result = new_result(task, info.task_id, args, kwargs, called_at)
    if attempts:
        mark_started(result, to_datetime(attempts[0].started_ms), to_datetime(attempts[-1].started_ms))
    errors = [_error_of(attempt) for attempt in attempts if attempt.ended_ms and attempt.cause in _FAILURES]
    if info.state in (State.CANCELLED, State.EXPIRED) or (info.state == State.DEAD_LETTER and not errors):
        errors.append(_as_if_raised(_TASK_FAILED, f"{info.status}: {info.state_reason}"))
    update(
        result,
        status=base.TaskResultStatus(_STATUS_OF_STATE.get(info.state, "READY")),
        finished_at=to_datetime(view.ended_ms) if info.has_ended else None,
        errors=errors,
        worker_ids=[attempt.worker_id for attempt in attempts],
        _return_value=json.loads(from_stored(info.result or b"null", owner)),
    )
    return result


def class_path(cls: type[BaseException]) -> str:
    """Return the path of the nearest class that Django can import. It cannot for `Order.DoesNotExist`."""
    for each in cls.__mro__:
        path = f"{each.__module__}.{each.__qualname__}"
        with suppress(ImportError):
            if issubclass(each, BaseException) and import_string(path) is each:
                break
    return path


def to_datetime(epoch_ms: int) -> datetime | None:
    """Convert a time as `timezone.now()` would give it. 0 means none."""
    return _like_now(datetime.fromtimestamp(epoch_ms / 1000, UTC)) if epoch_ms else None


def _like_now(aware: datetime) -> datetime:
    return aware if settings.USE_TZ else timezone.make_naive(aware, timezone.get_default_timezone())


def _error_of(attempt: Attempt) -> base.TaskError:
    if attempt.cause == Cause.TIMEOUT:
        return _as_if_raised("builtins.TimeoutError", attempt.error)
    if not (noted := _CLASS_NOTE_LINE.findall(attempt.error)):
        return _as_if_raised(_TASK_FAILED, attempt.error)
    text = _without_headline(_CLASS_NOTE_LINE.sub("", f"{without_cure(attempt.error)}\n"))
    return base.TaskError(exception_class_path=noted[-1], traceback=text)


def _without_headline(error: str) -> str:
    """Return a stored error's traceback.

    tq repeats the exception before its traceback. The message may have blank lines of its own.
    """
    start = 0
    while (end := error.find("\n\n", start)) >= 0 and error[:end] in error[end:]:
        start = end + 2
    return error[start:]


def _as_if_raised(path: str, error: str) -> base.TaskError:
    """Describe a failure that was no exception in the task. Like any traceback, it ends with the error."""
    headline, _, details = error.partition("\n")
    text = f"{details.strip()}\n{path.removeprefix('builtins.')}: {headline}\n"
    return base.TaskError(exception_class_path=path, traceback=text.lstrip())
