"""Converts submit bodies to TaskSpecs."""

import json
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Any

from pydantic import BaseModel
from pydantic_core import from_json

from tq.broker.api.omitted_options import completed_spec
from tq.broker.api.rest.bodies import parse_body
from tq.broker.api.rest.models.flow import flow_of
from tq.broker.api.rest.models.precheck import precheck_body
from tq.broker.api.rest.models.requests import BATCH_TASKS_MAX, NewTask, NewTasks, RetryPolicyBody
from tq.errors import BadRequest
from tq.model.bounds import OptionKind
from tq.model.options import OPTIONS, RULES
from tq.model.retry import CUSTOM, DEFAULT_CAP_MS, STRATEGIES, RetryPolicy
from tq.model.task import TaskSpec
from tq.protocol.validate import ERRORS_SHOWN_MAX, check_tasks

BODY_NAMES = {
    option.name: option.seconds_name if option.seconds_name in NewTask.model_fields else option.name
    for option in OPTIONS.values()
    if option.kind is not OptionKind.FLOW
}
"""The field of NewTask for each option but flow control, in order. Not every duration is named `_seconds`."""
_read_options = itemgetter(*BODY_NAMES.values())
_FLOW = OPTIONS["flow"].position
_BOTH_PAYLOADS = frozenset({"payload", "payload_json"})
_RULES = tuple(
    (BODY_NAMES[rule.option.name], BODY_NAMES[rule.other.name], rule.needs_other) for rule in RULES
)


def read_task(body: bytes, new_id: Callable[[], bytes], is_long: bool) -> tuple[TaskSpec, ...]:
    """Parse one task. `is_long` marks a body that is slow to parse. Raises BadRequest or PayloadTooLarge."""
    if is_long:
        precheck_body(NewTask, body)
    task = parse_body(NewTask, body, more_errors=lambda: _broken_rules(from_json(body)))
    return task_specs([task], new_id, place="")


def read_tasks(body: bytes, new_id: Callable[[], bytes], is_long: bool) -> tuple[TaskSpec, ...]:
    """Like `read_task`, for a batch."""
    if is_long:
        precheck_body(NewTasks, body)
    batch = parse_body(
        NewTasks, body, more_errors=lambda: _broken_rules_of_batch(from_json(body).get("tasks"))
    )
    return task_specs(batch.tasks, new_id)


def task_specs(
    tasks: Sequence[NewTask], new_id: Callable[[], bytes], *, place: str = "tasks[{}]."
) -> tuple[TaskSpec, ...]:
    """Convert tasks and generate missing ids. `place` prefixes field names in errors."""
    problems: list[str] = []
    specs = []
    for position, task in enumerate(tasks):
        payload = _payload(task)
        found = _problems(task, payload)
        if found:
            problems += [place.format(position) + text for text in found]
        else:
            specs.append(_spec(task, payload or b"", new_id))
    if problems:
        raise BadRequest("; ".join(problems[:ERRORS_SHOWN_MAX]))
    return check_tasks(specs)


def _payload(task: NewTask) -> bytes | None:
    """Return the payload, or None if `payload_json` contains NaN or infinity."""
    if "payload_json" not in task.model_fields_set:
        return task.payload or b""
    try:
        text = json.dumps(task.payload_json, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except ValueError:
        return None
    return text.encode()


def _problems(task: NewTask, payload: bytes | None) -> list[str]:
    """Check the cross-field rules."""
    problems = []
    sent = task.__dict__  # several times faster than a model's attributes
    if payload is None:
        problems.append("payload_json: NaN, Infinity and numbers above 1e308 are not valid JSON")
    if sent["payload"] is not None and _BOTH_PAYLOADS.issubset(task.model_fields_set):
        problems.append("payload: cannot be combined with payload_json")
    for name, other, needs_other in _RULES:
        if sent[name] and bool(sent[other]) != needs_other:
            problems.append(f"{name}: {'requires a' if needs_other else 'cannot be combined with'} {other}")
    if sent["concurrency_limits"] and sent["concurrency"] is not None:
        problems.append("concurrency_limits: cannot be combined with concurrency")
    if sent["rates"] and sent["rate"] is not None:
        problems.append("rates: cannot be combined with rate")
    policy = sent["retry"]
    if policy is not None and policy.strategy == "custom" and not policy.delays_seconds:
        problems.append("retry.delays_seconds: the custom strategy requires at least one")
    return problems


def _broken_rules_of_batch(tasks: object) -> Iterator[dict[str, Any]]:
    if isinstance(tasks, list):
        for position, task in enumerate(tasks[:BATCH_TASKS_MAX]):
            yield from _broken_rules(task, ("tasks", position))


def _broken_rules(sent: object, place: tuple[str | int, ...] = ()) -> Iterator[dict[str, Any]]:
    """Check the cross-field rules on a task that failed validation, to report all errors at once."""
    if not isinstance(sent, dict):
        return
    task = _unchecked(NewTask, sent)
    policy = sent.get("retry")
    task.retry = _unchecked(RetryPolicyBody, policy) if isinstance(policy, dict) else None
    for problem in _problems(task, _payload(task)):
        field, _, text = problem.partition(": ")
        yield {"type": "rule", "loc": (*place, *field.split(".")), "msg": text}


def _unchecked[M: BaseModel](model: type[M], sent: dict[str, Any]) -> M:
    return model.model_construct(**{name: sent[name] for name in model.model_fields if name in sent})


def _spec(task: NewTask, payload: bytes, new_id: Callable[[], bytes]) -> TaskSpec:
    sent = task.__dict__
    fields = [sent["task_id"] or new_id(), sent["task_type"], payload, *_read_options(sent)]
    fields.insert(_FLOW, flow_of(sent))
    for position, convert in _CONVERTED:
        if fields[position] is not None:
            fields[position] = convert(fields[position])
    return completed_spec(fields)


def _policy(body: RetryPolicyBody) -> RetryPolicy:
    has_only_delays = body.delays_seconds and body.model_fields_set.isdisjoint(
        ("strategy", "base_seconds", "factor")
    )
    return RetryPolicy(
        CUSTOM if has_only_delays else STRATEGIES.index(body.strategy),
        body.base_seconds,
        body.factor,
        DEFAULT_CAP_MS if body.cap_seconds is None else body.cap_seconds,
        body.jitter,
        tuple(body.delays_seconds),
    )


_CONVERTERS: dict[OptionKind, Callable[[Any], object]] = {OptionKind.IDS: tuple, OptionKind.RETRY: _policy}
"""The model's field types have already converted the other kinds."""
_CONVERTED = tuple(
    (option.position, _CONVERTERS[option.kind]) for option in OPTIONS.values() if option.kind in _CONVERTERS
)
