"""From messages to verbs: what clients send. Pure, but that a large batch lets others have their turn.

What is out of bounds is found by `check_request`, not here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from tq.broker.api.field_names import renamed
from tq.broker.api.grpc.findings import Findings, bounded
from tq.errors import BadRequest, TqError
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.limits import BATCH_ITEMS_MAX, FACTOR_PERMILLE_MAX, GET_WAIT_MS_MAX, METADATA_ITEMS_MAX
from tq.protocol.validate import check_tasks
from tq.retry import CUSTOM_DELAYS_MAX, DEFAULT_RETRY, DELAY_MS_MAX, RetryPolicy
from tq.spans import with_trace_headers
from tq.task import (
    DEFAULT_MAX_RETRIES,
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    DEPENDENCIES_MAX,
    TIMEOUT_MS_MAX,
    TaskSpec,
)
from tq.trace_context import TRACEPARENT, TRACESTATE
from tq.verbs import LEADER, LINEARIZABLE, LOCAL, ListTasks, Submit

LIST_LIMIT = 100
TASKS_PER_TURN = 1_000
"""Read in one turn of the event loop: some 10 ms."""
_LEVELS: dict[int, int] = {
    pb.CONSISTENCY_LEADER: LEADER,
    pb.CONSISTENCY_LOCAL: LOCAL,
    pb.CONSISTENCY_LINEARIZABLE: LINEARIZABLE,
}


def submit_of(tasks: Sequence[pb.TaskSpec], *, new_id: Callable[[], bytes], batch: bool) -> Submit:
    """One submit of these tasks. batch: whether errors name the task's place.

    Raises BadRequest that names each wrong field, PayloadTooLarge.
    """
    found = Findings()
    specs = []
    for position, task in enumerate(bounded(tasks, "tasks", BATCH_ITEMS_MAX)):
        place = f"tasks[{position}]." if batch else "task."
        specs.append(_spec_of(task, place, new_id, found))
    return _checked(specs, found, batch=batch)


async def submit_of_many(tasks: Sequence[pb.TaskSpec], *, new_id: Callable[[], bytes]) -> Submit | TqError:
    """The same for a batch that takes long; others have their turn in between. The error is returned."""
    found = Findings()
    specs = []
    try:
        for position, task in enumerate(bounded(tasks, "tasks", BATCH_ITEMS_MAX)):
            if position % TASKS_PER_TURN == 0:
                await asyncio.sleep(0)
            specs.append(_spec_of(task, f"tasks[{position}].", new_id, found))
        await asyncio.sleep(0)
        return _checked(specs, found, batch=True)
    except TqError as error:
        return error


def _checked(specs: Sequence[TaskSpec], found: Findings, *, batch: bool) -> Submit:
    try:
        checked = check_tasks(specs)
    except TqError as fault:
        error = renamed(fault, lambda path: path.replace("delays_ms", "delays_seconds"))
        raise found.error(error if batch else of_one(error)) from None
    found.tell()
    return Submit(checked)


def traced(submit: Submit, headers: Mapping[str, str]) -> Submit:
    """The submit with the trace context of its call. headers: the call's metadata."""
    if TRACEPARENT not in headers:
        return submit
    return Submit(with_trace_headers(submit.tasks, headers[TRACEPARENT], headers.get(TRACESTATE, "")))


def of_one(error: TqError) -> TqError:
    """An error about the only task of a submit, as SubmitTask has it."""
    return renamed(error, lambda path: path.replace("tasks[0]", "task"))


def _spec_of(task: pb.TaskSpec, place: str, new_id: Callable[[], bytes], found: Findings) -> TaskSpec:
    timeout_ms = DEFAULT_TIMEOUT_MS
    if task.HasField("timeout_seconds"):
        timeout_ms = found.ms(task.timeout_seconds, place + "timeout_seconds", TIMEOUT_MS_MAX, low_ms=1)
    unique_ttl_ms = 0
    if task.unique_ttl_seconds:
        unique_ttl_ms = found.ms(task.unique_ttl_seconds, place + "unique_ttl_seconds", DELAY_MS_MAX)
        if not task.unique_key:
            unique_ttl_ms = 0
            found.wrong(place + "unique_ttl_seconds", "is given without a unique_key")
    schedule_at_ms = (
        found.moment(task.schedule_at, place + "schedule_at") if task.HasField("schedule_at") else 0
    )
    delay_ms = (
        found.ms(task.delay_seconds, place + "delay_seconds", DELAY_MS_MAX) if task.delay_seconds else 0
    )
    if schedule_at_ms and delay_ms:
        delay_ms = 0
        found.wrong(place + "schedule_at", "and delay_seconds are both given; one of them says when")
    return TaskSpec(
        (found.id(task.task_id, place + "task_id") if task.task_id else b"") or new_id(),
        task.task_type,
        task.payload,
        task.queue or DEFAULT_QUEUE,
        task.priority if task.HasField("priority") else DEFAULT_PRIORITY,
        schedule_at_ms,
        delay_ms,
        timeout_ms,
        task.max_retries if task.HasField("max_retries") else DEFAULT_MAX_RETRIES,
        _policy_of(task.retry, place + "retry.", found) if task.HasField("retry") else None,
        _ids_of(task.dependencies, place + "dependencies", found),
        found.moment(task.expires_at, place + "expires_at") if task.HasField("expires_at") else 0,
        task.unique_key,
        unique_ttl_ms,
        _metadata_of(task, place),
    )


def _metadata_of(task: pb.TaskSpec, place: str) -> dict[str, str]:
    if not task.metadata:
        return {}
    if len(task.metadata) > METADATA_ITEMS_MAX:
        raise BadRequest(f"{place}metadata: {len(task.metadata)} entries; 0 to {METADATA_ITEMS_MAX}")
    return dict(task.metadata)


def _ids_of(texts: Sequence[str], field: str, found: Findings) -> tuple[bytes, ...]:
    if not texts:
        return ()
    bounded(texts, field, DEPENDENCIES_MAX)
    ids = (found.id(text, f"{field}[{place}]") for place, text in enumerate(texts))
    return tuple(each for each in ids if each)


def _policy_of(policy: pb.RetryPolicy, place: str, found: Findings) -> RetryPolicy:
    """Factors are thousandths as seconds are milliseconds, so all numbers are read alike."""
    made = DEFAULT_RETRY._replace(strategy=policy.strategy)
    if policy.HasField("base_seconds"):
        made = made._replace(base_ms=found.ms(policy.base_seconds, place + "base_seconds", DELAY_MS_MAX))
    if policy.HasField("factor"):
        permille = found.ms(policy.factor, place + "factor", FACTOR_PERMILLE_MAX, low_ms=1000)
        made = made._replace(factor_permille=permille)
    if policy.HasField("cap_seconds"):
        made = made._replace(cap_ms=found.ms(policy.cap_seconds, place + "cap_seconds", DELAY_MS_MAX))
    if policy.HasField("jitter"):
        made = made._replace(jitter_permille=found.ms(policy.jitter, place + "jitter", 1000))
    field = place + "delays_seconds"
    return made._replace(
        delays_ms=tuple(
            found.ms(each, f"{field}[{number}]", DELAY_MS_MAX)
            for number, each in enumerate(bounded(policy.delays_seconds, field, CUSTOM_DELAYS_MAX))
        )
    )


def look_of(request: pb.GetTaskStatusRequest) -> tuple[bytes, int]:
    """(task id, milliseconds to wait). Raises BadRequest that names each wrong field."""
    found = Findings()
    task_id = found.id(request.task_id, "task_id")
    wait_ms = found.ms(request.wait_seconds, "wait_seconds", GET_WAIT_MS_MAX)
    found.tell()
    return task_id, wait_ms


def list_of(request: pb.ListTasksRequest) -> ListTasks:
    """Raises BadRequest that names each wrong field."""
    found = Findings()
    cursor = 0
    if request.cursor:
        if request.cursor.isascii() and request.cursor.isdigit() and len(request.cursor) < 20:
            cursor = int(request.cursor)
        else:
            found.wrong("cursor", f"{request.cursor[:40]!r} is not the next_cursor of a page")
    return found.check(
        ListTasks(
            request.status,
            request.task_type,
            request.queue,
            request.limit or LIST_LIMIT,
            request.offset,
            cursor,
            consistency=level_of(request.consistency),
        ),
        lambda path: "status" if path == "state" else path,
    )


def level_of(consistency: int) -> int:
    """A Consistency of the .proto as the verbs' own. Raises BadRequest."""
    level = _LEVELS.get(consistency)
    if level is None:
        raise BadRequest(f"consistency: {consistency} is no Consistency")
    return level
