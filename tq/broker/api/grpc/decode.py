"""From messages to verbs: what clients send. Pure, but that a large batch lets others have their turn.

What is out of bounds is found by `check_request`, not here.

From messages to verbs: what workers send. Pure. All raise BadRequest that names each wrong field.

Reads the fields of one message that need reading, and remembers what is wrong with each: the caller is told all of it.

Ids as gRPC has them: UUID text in messages, 16 bytes inside.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from google.protobuf.timestamp_pb2 import Timestamp

from tq import ids
from tq.broker.api.errors import renamed
from tq.errors import BadRequest, TqError
from tq.limits import (
    BATCH_ITEMS_MAX,
    FACTOR_PERMILLE_MAX,
    GET_WAIT_MS_MAX,
    HEARTBEAT_MS_ADVISED,
    HEARTBEAT_MS_MAX,
    HEARTBEAT_MS_MIN,
    METADATA_ITEMS_MAX,
    TIME_MS_MAX,
)
from tq.messages import (
    LEADER,
    LINEARIZABLE,
    LOCAL,
    Extend,
    Heartbeat,
    ListTasks,
    Register,
    Request,
    SetCapacity,
    Settle,
    SettleItem,
    Submit,
)
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.validate import ERRORS_SHOWN_MAX, check_request, check_tasks
from tq.retry import CUSTOM_DELAYS_MAX, DEFAULT_RETRY, DELAY_MS_MAX, RetryPolicy
from tq.task import (
    DEFAULT_MAX_RETRIES,
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    DEPENDENCIES_MAX,
    TIMEOUT_MS_MAX,
    TaskSpec,
)
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.telemetry.tracing import with_trace_headers


def read_id(text: str, field: str) -> bytes:
    """The id in this field. Raises BadRequest that names the field."""
    try:
        return ids.from_text(text)
    except BadRequest as error:
        raise BadRequest(f"{field}: {error.text}") from None


NUMBER_MAX = 2.0**53
"""From here on arithmetic loses whole numbers; no bound is anywhere near."""

R = TypeVar("R", bound=Request)
Item = TypeVar("Item")


def bounded(items: Sequence[Item], field: str, most: int) -> Sequence[Item]:
    """The same items. Raises BadRequest when there are too many: they are counted before any is looked at."""
    if len(items) > most:
        raise BadRequest(f"{field}: {len(items)} items; 0 to {most}")
    return items


class Findings:
    """A field that is wrong is noted and read as something harmless, until `tell` or `check`."""

    def __init__(self) -> None:
        self._wrong: list[str] = []

    def wrong(self, field: str, text: str) -> None:
        self._note(f"{field}: {text}")

    def _note(self, fault: str) -> None:
        if len(self._wrong) < ERRORS_SHOWN_MAX:
            self._wrong.append(fault)

    def id(self, text: str, field: str) -> bytes:
        """The 16 bytes of an id; none when the text is no id."""
        try:
            return read_id(text, field)
        except BadRequest as error:
            self._note(error.text)
            return b""

    def ms(self, number: float, field: str, high_ms: int, *, low_ms: int = 0) -> int:
        """Seconds as whole milliseconds, or anything else as thousandths."""
        # The first comparison is false for NaN; rounding infinity would raise.
        if -NUMBER_MAX < number < NUMBER_MAX and low_ms <= (found := round(number * 1000)) <= high_ms:
            return found
        self.wrong(field, f"{number:g} is out of range; {low_ms / 1000:g} to {high_ms / 1000:g}")
        return low_ms

    def moment(self, moment: Timestamp, field: str) -> int:
        """Wall time in milliseconds; up to a millisecond earlier than said."""
        ms = moment.seconds * 1000 + moment.nanos // 1_000_000
        if 0 < ms <= TIME_MS_MAX:
            return ms
        self.wrong(field, "not between 1970 and 9999")
        return 0

    def tell(self) -> None:
        """Raises BadRequest when anything was wrong."""
        if self._wrong:
            raise BadRequest("; ".join(self._wrong))

    def check(self, request: R, name: Callable[[str], str] = str) -> R:
        """The request with its bounds checked, too. Raises BadRequest, PayloadTooLarge when that is all that is wrong.

        name: from a field of the verb to that of the message.
        """
        try:
            checked = check_request(request)
        except TqError as error:
            raise self.error(renamed(error, name)) from None
        self.tell()
        return checked

    def error(self, further: TqError) -> TqError:
        """What was found, and what somebody else found further."""
        return BadRequest("; ".join([*self._wrong, further.text])) if self._wrong else further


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


def register_of(asked: pb.Register) -> Register:
    found = Findings()
    heartbeat_ms = HEARTBEAT_MS_ADVISED
    if asked.heartbeat_seconds:
        field = "register.heartbeat_seconds"
        heartbeat_ms = found.ms(asked.heartbeat_seconds, field, HEARTBEAT_MS_MAX, low_ms=HEARTBEAT_MS_MIN)
    session_id = found.id(asked.session_id, "register.session_id")
    holds = [
        (found.id(held.task_id, f"register.holds[{place}].task_id"), held.token)
        for place, held in enumerate(bounded(asked.holds, "register.holds", BATCH_ITEMS_MAX))
    ]
    found.tell()
    return found.check(
        Register(
            session_id,
            asked.worker_id,
            tuple(asked.queues) or (DEFAULT_QUEUE,),
            tuple(asked.task_types),
            asked.capacity,
            tuple(holds),
            heartbeat_ms,
            asked.host,
            asked.pid,
            asked.version,
        ),
        lambda path: f"register.{path}",
    )


def settle_of(request: pb.WorkRequest) -> Settle:
    found = Findings()
    items = []
    for place, each in enumerate(bounded(request.settlements, "settlements", BATCH_ITEMS_MAX)):
        delay_ms = -1
        if each.HasField("delay_seconds"):
            delay_ms = found.ms(each.delay_seconds, f"settlements[{place}].delay_seconds", DELAY_MS_MAX)
        task_id = found.id(each.task_id, f"settlements[{place}].task_id")
        items.append(SettleItem(task_id, each.token, each.cause, each.result, each.error, delay_ms))
    found.tell()
    return found.check(Settle(tuple(items)), lambda path: path.replace("items", "settlements", 1))


def extend_of(request: pb.WorkRequest) -> Extend:
    found = Findings()
    items = [
        (
            found.id(each.task_id, f"extensions[{place}].task_id"),
            each.token,
            found.ms(each.seconds, f"extensions[{place}].seconds", TIMEOUT_MS_MAX, low_ms=1),
        )
        for place, each in enumerate(bounded(request.extensions, "extensions", BATCH_ITEMS_MAX))
    ]
    found.tell()
    return found.check(Extend(tuple(items)), lambda path: path.replace("items", "extensions", 1))


def capacity_of(request: pb.WorkRequest) -> SetCapacity:
    return check_request(SetCapacity(request.capacity))


def heartbeat_of(beat: pb.Heartbeat) -> Heartbeat:
    found = Findings()
    progress = [
        (
            found.id(each.task_id, f"heartbeat.progress[{place}].task_id"),
            found.ms(each.fraction, f"heartbeat.progress[{place}].fraction", 1000),
            each.text,
        )
        for place, each in enumerate(bounded(beat.progress, "heartbeat.progress", BATCH_ITEMS_MAX))
    ]
    found.tell()
    verb = Heartbeat(beat.running, beat.cpu_percent, beat.memory_bytes, tuple(progress))
    found.tell()
    return found.check(verb, lambda path: f"heartbeat.{path}")
