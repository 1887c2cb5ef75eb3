"""Converts submit bodies to TaskSpecs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from pydantic_core import from_json

from tq.broker.api.rest.bodies import M, parse_body
from tq.broker.api.rest.models.flow import flow_of
from tq.broker.api.rest.models.precheck import precheck_body
from tq.broker.api.rest.models.requests import BATCH_TASKS_MAX, NewTask, NewTasks, RetryPolicyBody
from tq.errors import BadRequest
from tq.protocol.validate import ERRORS_SHOWN_MAX, check_tasks
from tq.retry import CUSTOM, STRATEGIES, RetryPolicy
from tq.task import TaskSpec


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
    if payload is None:
        problems.append("payload_json: NaN, Infinity and numbers above 1e308 are not valid JSON")
    if task.payload is not None and {"payload", "payload_json"} <= task.model_fields_set:
        problems.append("payload: cannot be combined with payload_json")
    if task.schedule_at and task.delay_seconds:
        problems.append("schedule_at: cannot be combined with delay_seconds")
    if task.unique_ttl and not task.unique_key:
        problems.append("unique_ttl: requires a unique_key")
    policy = task.retry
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


def _unchecked(model: type[M], sent: dict[str, Any]) -> M:
    return model.model_construct(**{name: sent[name] for name in model.model_fields if name in sent})


def _spec(task: NewTask, payload: bytes, new_id: Callable[[], bytes]) -> TaskSpec:
    return TaskSpec(
        task.task_id or new_id(),
        task.task_type,
        payload,
        task.queue,
        task.priority,
        task.schedule_at,
        task.delay_seconds,
        task.timeout_seconds,
        task.max_retries,
        None if task.retry is None else _policy(task.retry),
        tuple(task.dependencies),
        task.expires_at,
        task.unique_key,
        task.unique_ttl,
        task.metadata,
        task.result_ttl,
        flow_of(task.concurrency, task.rate, task.fair_key, task.debounce),
    )


def _policy(body: RetryPolicyBody) -> RetryPolicy:
    return RetryPolicy(
        STRATEGIES.index(body.strategy),
        body.base_seconds,
        body.factor,
        body.cap_seconds,
        body.jitter,
        tuple(body.delays_seconds) if STRATEGIES.index(body.strategy) == CUSTOM else (),
    )
