"""Convert protobuf messages to requests. Invalid input raises BadRequest naming each wrong field."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

from google.protobuf.timestamp_pb2 import Timestamp

from tq.broker.api.errors import renamed
from tq.broker.api.omitted_options import BLANK_FIELDS, completed_spec
from tq.errors import BadRequest, TqError
from tq.messages import (
    LEADER,
    LINEARIZABLE,
    LOCAL,
    Extend,
    Heartbeat,
    ListTasks,
    QueueOrder,
    Register,
    Request,
    SetCapacity,
    Settle,
    SettleItem,
    Submit,
    TaskFilter,
)
from tq.model import ids
from tq.model.bounds import OptionKind
from tq.model.limits import (
    BATCH_ITEMS_MAX,
    FACTOR_PERMILLE_MAX,
    GET_WAIT_MS_MAX,
    HEARTBEAT_MS_ADVISED,
    HEARTBEAT_MS_MAX,
    HEARTBEAT_MS_MIN,
    METADATA_ITEMS_MAX,
    TIME_MS_MAX,
)
from tq.model.options import OPTIONS, RULES, TaskOption
from tq.model.parsing import cost_permille, parse_rate
from tq.model.retry import CUSTOM, CUSTOM_DELAYS_MAX, DEFAULT_RETRY, DELAY_MS_MAX, RetryPolicy
from tq.model.task import (
    COST_MAX,
    DEFAULT_QUEUE,
    LIMITS_MAX,
    RATE_PERIOD_MS_MAX,
    TIMEOUT_MS_MAX,
    UNIT_COST,
    BreakerSpec,
    ConcurrencySpec,
    FlowSpec,
    RateSpec,
    TaskSpec,
    limits_problem,
)
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.validate import ERRORS_SHOWN_MAX, check_request, check_tasks
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.telemetry.tracing import with_trace_headers


def read_id(text: str, field: str) -> bytes:
    """Parse a UUID. Raises BadRequest naming the field."""
    try:
        return ids.from_text(text)
    except BadRequest as error:
        raise BadRequest(f"{field}: {error.text}") from None


NUMBER_MAX = 2.0**53
"""The largest number that is accepted. Floats lose integer precision there, far beyond every limit."""


def bounded[Item](items: Sequence[Item], field: str, limit: int) -> Sequence[Item]:
    """Return `items`, or raise BadRequest if there are too many."""
    if len(items) > limit:
        raise BadRequest(f"{field}: {len(items)} items; 0 to {limit}")
    return items


_NO_FLOW = FlowSpec()


class FieldErrors:
    """Collects errors, substituting harmless values, so that all of them are reported together."""

    def __init__(self) -> None:
        self._errors: list[str] = []

    def add(self, field: str, text: str) -> None:
        self._note(f"{field}: {text}")

    def _note(self, fault: str) -> None:
        if len(self._errors) < ERRORS_SHOWN_MAX:
            self._errors.append(fault)

    def id(self, text: str, field: str) -> bytes:
        """Parse a UUID; b"" if it is invalid."""
        try:
            return read_id(text, field)
        except BadRequest as error:
            self._note(error.text)
            return b""

    def ms(self, number: float, field: str, high_ms: int, *, low_ms: int = 0) -> int:
        """Convert seconds to milliseconds, or a factor to thousandths."""
        # The first comparison is false for NaN; rounding infinity would raise.
        if -NUMBER_MAX < number < NUMBER_MAX and low_ms <= (ms := round(number * 1000)) <= high_ms:
            return ms
        self.add(field, f"{number:g} is out of range; {low_ms / 1000:g} to {high_ms / 1000:g}")
        return low_ms

    def timestamp(self, timestamp: Timestamp, field: str) -> int:
        """Convert a timestamp to epoch milliseconds, rounding down."""
        ms = timestamp.seconds * 1000 + timestamp.nanos // 1_000_000
        if 0 < ms <= TIME_MS_MAX:
            return ms
        self.add(field, "not between 1970 and 9999")
        return 0

    def raise_if_any(self) -> None:
        if self._errors:
            raise BadRequest("; ".join(self._errors))

    def check[R: Request](self, request: R, name: Callable[[str], str] = str) -> R:
        """Validate the request's bounds and return it, or raise with all errors.

        `name` maps a field of the request to the field of the protobuf message.
        """
        try:
            checked = check_request(request)
        except TqError as error:
            raise self.error(renamed(error, name)) from None
        self.raise_if_any()
        return checked

    def error(self, further: TqError) -> TqError:
        """Combine the collected errors with another one."""
        return BadRequest("; ".join([*self._errors, further.text])) if self._errors else further


LIST_LIMIT = 100
TASKS_PER_TURN = 1_000
"""How many tasks are decoded before yielding to the event loop: about 10 ms of work."""
_LEVELS: dict[int, int] = {
    pb.CONSISTENCY_LEADER: LEADER,
    pb.CONSISTENCY_LOCAL: LOCAL,
    pb.CONSISTENCY_LINEARIZABLE: LINEARIZABLE,
}


def submit_of(tasks: Sequence[pb.TaskSpec], *, new_id: Callable[[], bytes], batch: bool) -> Submit:
    """Convert gRPC tasks to a Submit.

    With `batch`, errors include the task's position. Raises BadRequest or PayloadTooLarge.
    """
    problems = FieldErrors()
    specs = []
    for position, task in enumerate(bounded(tasks, "tasks", BATCH_ITEMS_MAX)):
        place = f"tasks[{position}]." if batch else "task."
        specs.append(_spec_of(task, place, new_id, problems))
    return _checked(specs, problems, batch=batch)


async def submit_of_many(tasks: Sequence[pb.TaskSpec], *, new_id: Callable[[], bytes]) -> Submit | TqError:
    """Decode a large batch, yielding to the event loop. Errors are returned, not raised."""
    problems = FieldErrors()
    specs = []
    try:
        for position, task in enumerate(bounded(tasks, "tasks", BATCH_ITEMS_MAX)):
            if position % TASKS_PER_TURN == 0:
                await asyncio.sleep(0)
            specs.append(_spec_of(task, f"tasks[{position}].", new_id, problems))
        await asyncio.sleep(0)
        return _checked(specs, problems, batch=True)
    except TqError as error:
        return error


def _checked(specs: Sequence[TaskSpec], problems: FieldErrors, *, batch: bool) -> Submit:
    try:
        checked = check_tasks(specs)
    except TqError as fault:
        error = renamed(fault, lambda path: path.replace("delays_ms", "delays_seconds"))
        raise problems.error(error if batch else of_one(error)) from None
    problems.raise_if_any()
    return Submit(checked)


def traced(submit: Submit, headers: Mapping[str, str]) -> Submit:
    """Add the trace context from the call's metadata to each task."""
    if TRACEPARENT not in headers:
        return submit
    return Submit(with_trace_headers(submit.tasks, headers[TRACEPARENT], headers.get(TRACESTATE, "")))


def of_one(error: TqError) -> TqError:
    """Rename `tasks[0]` to `task` in an error, for SubmitTask."""
    return renamed(error, lambda path: path.replace("tasks[0]", "task"))


def _spec_of(task: pb.TaskSpec, place: str, new_id: Callable[[], bytes], problems: FieldErrors) -> TaskSpec:
    """Convert the fields that are present. The others keep their defaults."""
    fields: list[Any] = list(BLANK_FIELDS)
    has_flow = False
    for descriptor, value in task.ListFields():
        if descriptor in _COPIED:
            fields[_COPIED[descriptor]] = value
        elif descriptor in _CONVERTED:
            name, option, convert = _CONVERTED[descriptor]
            fields[option.position] = convert(option, value, place + name, problems)
        elif descriptor is _TASK_ID:
            fields[0] = problems.id(value, place + "task_id")
        else:
            has_flow = True
    fields[0] = fields[0] or new_id()
    if has_flow:
        fields[OPTIONS["flow"].position] = _flow_of(task, place, problems)
    for name, position, is_duration, rule in _RULES:
        # A duration counts as given even if it is out of range or rounds to 0.
        if (getattr(task, name) if is_duration else fields[position]) and not rule.allows(fields):
            problems.add(place + name, rule.problem(rule.other.seconds_name))
            fields[position] = rule.option.default  # or `check_tasks` would report it again
    return completed_spec(fields)


def _flow_of(task: pb.TaskSpec, place: str, problems: FieldErrors) -> FlowSpec | None:
    flow = FlowSpec(fair_key=task.fair_key) if task.fair_key else _NO_FLOW
    places = _limits_of(task, place, problems, ("concurrency", "concurrency_limits"), _concurrency_of)
    rates = _limits_of(task, place, problems, ("rate", "rates"), _rate_of)
    if places or rates:
        flow = flow.with_limits(places, rates)
    if task.HasField("breaker"):
        breaker = task.breaker
        if not breaker.failures:
            problems.add(place + "breaker.failures", "is 0; it must be at least 1")
        field = place + "breaker.cooldown_seconds"
        cooldown_ms = problems.ms(breaker.cooldown_seconds, field, RATE_PERIOD_MS_MAX, low_ms=1)
        flow = flow._replace(
            breaker=BreakerSpec(breaker.failures or 1, cooldown_ms or 1, breaker.key, breaker.name)
        )
    if task.HasField("debounce"):
        debounce, place = task.debounce, place + "debounce."
        flow = flow._replace(
            debounce_ms=problems.ms(
                debounce.period_seconds, place + "period_seconds", DELAY_MS_MAX, low_ms=1
            ),
            debounce_key=debounce.key,
            debounce_max_wait_ms=problems.ms(
                debounce.max_wait_seconds, place + "max_wait_seconds", DELAY_MS_MAX
            ),
        )
    return None if flow is _NO_FLOW else flow


def _limits_of[Limit: (ConcurrencySpec, RateSpec)](
    task: pb.TaskSpec,
    place: str,
    problems: FieldErrors,
    fields: tuple[Literal["concurrency", "rate"], str],
    convert: Callable[[Any, str, FieldErrors], Limit],
) -> list[Limit]:
    """Convert a task's concurrency or rate limits, from its singular field or from the repeated one."""
    single, repeated = fields
    given = bounded(getattr(task, repeated), place + repeated, LIMITS_MAX)
    if task.HasField(single):
        if given:
            problems.add(place + repeated, f"and {single} are both given; use only one")
        return [convert(getattr(task, single), place + single, problems)]
    limits = [convert(one, f"{place}{repeated}[{number}]", problems) for number, one in enumerate(given)]
    if len(limits) > 1 and (problem := limits_problem(limits)):
        problems.add(place + repeated, problem)
        return []
    return limits


def _concurrency_of(given: pb.ConcurrencyLimit, field: str, problems: FieldErrors) -> ConcurrencySpec:
    if not given.limit:
        problems.add(f"{field}.limit", "is 0; it must be at least 1")
    return ConcurrencySpec(given.limit or 1, given.key, given.name, given.ordered)


def _rate_of(given: pb.RateLimit, field: str, problems: FieldErrors) -> RateSpec:
    count, period_ms, cost = 1, 1_000, UNIT_COST
    try:
        count, period_ms = parse_rate(given.limit, "it")
    except BadRequest as error:
        problems.add(f"{field}.limit", error.text)
    if given.HasField("cost"):
        if 0 <= given.cost <= COST_MAX:
            cost = cost_permille(given.cost)
        else:
            problems.add(f"{field}.cost", f"is {given.cost}; it must be from 0 to {COST_MAX:,}")
    return RateSpec(count, period_ms, given.burst or 1, given.key, given.name, cost)


def _duration_of(option: TaskOption, seconds: float, field: str, problems: FieldErrors) -> int:
    # Released clients may send -0.0 for an unset duration, and a unique_ttl that rounds to 0.
    if not (seconds or option.default) or option.name == "unique_ttl":
        return problems.ms(seconds, field, option.high)
    return problems.ms(seconds, field, option.high, low_ms=option.shortest_ms)


def _timestamp_of(option: TaskOption, timestamp: Timestamp, field: str, problems: FieldErrors) -> int:
    return problems.timestamp(timestamp, field)


def _metadata_of(
    option: TaskOption, entries: Mapping[str, str], field: str, problems: FieldErrors
) -> dict[str, str]:
    if len(entries) > METADATA_ITEMS_MAX:
        raise BadRequest(f"{field}: {len(entries)} entries; 0 to {METADATA_ITEMS_MAX}")
    return dict(entries)


def _ids_of(option: TaskOption, texts: Sequence[str], field: str, problems: FieldErrors) -> tuple[bytes, ...]:
    bounded(texts, field, option.high)
    ids = (problems.id(text, f"{field}[{place}]") for place, text in enumerate(texts))
    return tuple(each for each in ids if each)


def _policy_of(option: TaskOption, policy: pb.RetryPolicy, field: str, problems: FieldErrors) -> RetryPolicy:
    place = field + "."
    has_curve = policy.strategy or policy.HasField("base_seconds") or policy.HasField("factor")
    decoded = DEFAULT_RETRY._replace(
        strategy=CUSTOM if policy.delays_seconds and not has_curve else policy.strategy
    )
    if policy.HasField("base_seconds"):
        decoded = decoded._replace(
            base_ms=problems.ms(policy.base_seconds, place + "base_seconds", DELAY_MS_MAX)
        )
    if policy.HasField("factor"):
        permille = problems.ms(policy.factor, place + "factor", FACTOR_PERMILLE_MAX, low_ms=1000)
        decoded = decoded._replace(factor_permille=permille)
    if policy.HasField("cap_seconds"):
        decoded = decoded._replace(
            cap_ms=problems.ms(policy.cap_seconds, place + "cap_seconds", DELAY_MS_MAX)
        )
    if policy.HasField("jitter"):
        decoded = decoded._replace(jitter_permille=problems.ms(policy.jitter, place + "jitter", 1000))
    field = place + "delays_seconds"
    return decoded._replace(
        delays_ms=tuple(
            problems.ms(each, f"{field}[{number}]", DELAY_MS_MAX)
            for number, each in enumerate(bounded(policy.delays_seconds, field, CUSTOM_DELAYS_MAX))
        )
    )


type _Converter = Callable[[TaskOption, Any, str, FieldErrors], object]
"""Converts an option. It takes the option, its value, its name in errors and the errors so far."""
_CONVERTERS: dict[OptionKind, _Converter] = {
    OptionKind.DURATION: _duration_of,
    OptionKind.TIMESTAMP: _timestamp_of,
    OptionKind.IDS: _ids_of,
    OptionKind.RETRY: _policy_of,
    OptionKind.METADATA: _metadata_of,
}
_FIELDS = pb.TaskSpec.DESCRIPTOR.fields_by_name
_TASK_ID = _FIELDS["task_id"]
_CONVERTED = {
    _FIELDS[option.seconds_name]: (option.seconds_name, option, _CONVERTERS[option.kind])
    for option in OPTIONS.values()
    if option.kind not in (OptionKind.PLAIN, OptionKind.FLOW)
}
_COPIED = {_FIELDS[name]: TaskSpec._fields.index(name) for name in ("task_type", "payload")} | {
    _FIELDS[option.name]: option.position for option in OPTIONS.values() if option.kind is OptionKind.PLAIN
}
"""The position in TaskSpec of each protobuf field that needs no conversion."""
_RULES = tuple(
    (rule.option.seconds_name, rule.option.position, rule.option.kind is OptionKind.DURATION, rule)
    for rule in RULES
)


def status_query_of(request: pb.GetTaskStatusRequest) -> tuple[bytes, int]:
    """Return (task id, milliseconds to wait)."""
    problems = FieldErrors()
    task_id = problems.id(request.task_id, "task_id")
    wait_ms = problems.ms(request.wait_seconds, "wait_seconds", GET_WAIT_MS_MAX)
    problems.raise_if_any()
    return task_id, wait_ms


def list_of(request: pb.ListTasksRequest) -> ListTasks:
    problems = FieldErrors()
    cursor = 0
    if request.cursor:
        if request.cursor.isascii() and request.cursor.isdigit() and len(request.cursor) < 20:
            cursor = int(request.cursor)
        else:
            problems.add("cursor", f"{request.cursor[:40]!r} is not the next_cursor of a page")
    return problems.check(
        ListTasks(
            request.status,
            request.task_type,
            request.queue,
            request.limit or LIST_LIMIT,
            request.offset,
            cursor,
            consistency=level_of(request.consistency),
            top_level=request.top_level,
            awaited_signal=request.awaited_signal,
            parked=request.parked,
            where=TaskFilter(uncompensated=True) if request.uncompensated else None,
        ),
        lambda path: "status" if path == "state" else path,
    )


def level_of(consistency: int) -> int:
    level = _LEVELS.get(consistency)
    if level is None:
        raise BadRequest(f"consistency: {consistency} is not a Consistency value")
    return level


def register_of(message: pb.Register) -> Register:
    problems = FieldErrors()
    heartbeat_ms = HEARTBEAT_MS_ADVISED
    if message.heartbeat_seconds:
        field = "register.heartbeat_seconds"
        heartbeat_ms = problems.ms(
            message.heartbeat_seconds, field, HEARTBEAT_MS_MAX, low_ms=HEARTBEAT_MS_MIN
        )
    session_id = problems.id(message.session_id, "register.session_id")
    holds = [
        (problems.id(held.task_id, f"register.holds[{place}].task_id"), held.token)
        for place, held in enumerate(bounded(message.holds, "register.holds", BATCH_ITEMS_MAX))
    ]
    problems.raise_if_any()
    return problems.check(
        Register(
            session_id,
            message.worker_id,
            tuple(message.queues) or (DEFAULT_QUEUE,),
            tuple(message.task_types),
            message.capacity,
            tuple(holds),
            heartbeat_ms,
            message.host,
            message.pid,
            message.version,
            release=message.release,
            is_draining=message.exiting,
            queue_order=int(QueueOrder.IN_TURN),
        ),
        lambda path: f"register.{path}",
    )


def settle_of(request: pb.WorkRequest) -> Settle:
    problems = FieldErrors()
    items = []
    abandoned: dict[tuple[bytes, int], None] = {}
    for place, each in enumerate(bounded(request.settlements, "settlements", BATCH_ITEMS_MAX)):
        delay_ms = -1
        if each.HasField("delay_seconds"):
            delay_ms = problems.ms(each.delay_seconds, f"settlements[{place}].delay_seconds", DELAY_MS_MAX)
        task_id = problems.id(each.task_id, f"settlements[{place}].task_id")
        if each.abandoned:
            abandoned[task_id, each.token] = None
        outcome = (each.cause, each.result, each.error, delay_ms, each.pause, each.logs)
        items.append(SettleItem(task_id, each.token, *outcome, is_unintended=each.unintended))
    problems.raise_if_any()
    return problems.check(
        Settle(tuple(items), tuple(abandoned)), lambda path: path.replace("items", "settlements", 1)
    )


def extend_of(request: pb.WorkRequest) -> Extend:
    problems = FieldErrors()
    items = [
        (
            problems.id(each.task_id, f"extensions[{place}].task_id"),
            each.token,
            problems.ms(each.seconds, f"extensions[{place}].seconds", TIMEOUT_MS_MAX, low_ms=1),
        )
        for place, each in enumerate(bounded(request.extensions, "extensions", BATCH_ITEMS_MAX))
    ]
    problems.raise_if_any()
    return problems.check(Extend(tuple(items)), lambda path: path.replace("items", "extensions", 1))


def capacity_of(request: pb.WorkRequest) -> SetCapacity:
    return check_request(SetCapacity(0, True) if request.exiting else SetCapacity(request.capacity))


def heartbeat_of(heartbeat: pb.Heartbeat) -> Heartbeat:
    problems = FieldErrors()
    progress = [
        (
            problems.id(each.task_id, f"heartbeat.progress[{place}].task_id"),
            problems.ms(each.fraction, f"heartbeat.progress[{place}].fraction", 1000),
            each.text,
        )
        for place, each in enumerate(bounded(heartbeat.progress, "heartbeat.progress", BATCH_ITEMS_MAX))
    ]
    problems.raise_if_any()
    request = Heartbeat(
        heartbeat.running,
        heartbeat.cpu_percent,
        heartbeat.memory_bytes,
        tuple(progress),
        heartbeat.needs_slots,
    )
    return problems.check(request, lambda path: f"heartbeat.{path}")
