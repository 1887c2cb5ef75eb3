"""Rejects bodies with huge numbers of errors before pydantic collects them all, which takes seconds.

It checks what can repeat without bound: unknown fields, non-string metadata and oversized collections. Lists
of ids and delays use `FailFast` instead.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from pydantic import BaseModel
from pydantic_core import from_json

from tq.broker.api.rest.errors import FIELD_ERRORS_MAX, validation_error
from tq.broker.api.rest.models.flow import BreakerBody, ConcurrencyBody, DebounceBody, RateBody
from tq.broker.api.rest.models.members import scan_members
from tq.broker.api.rest.models.requests import (
    BATCH_TASKS_MAX,
    METADATA_MAX,
    NewTask,
    NewTasks,
    RetryPolicyBody,
)
from tq.errors import BadRequest
from tq.model.retry import CUSTOM_DELAYS_MAX
from tq.model.task import DEPENDENCIES_MAX, LIMITS_MAX

_LENGTHS_MAX = {
    "tasks": BATCH_TASKS_MAX,
    "dependencies": DEPENDENCIES_MAX,
    "delays_seconds": CUSTOM_DELAYS_MAX,
    "metadata": METADATA_MAX,
    "concurrency_limits": LIMITS_MAX,
    "rates": LIMITS_MAX,
}
"""Length limits by field name. Pydantic would validate every item of an oversized collection."""
PARSED_TASKS_MAX = 20 * BATCH_TASKS_MAX
"""The largest batch that is parsed. The error for a larger one does not give its length."""


def precheck_body(model: type[BaseModel], body: bytes) -> None:
    """Raise BadRequest for an oversized collection or more than FIELD_ERRORS_MAX errors.

    This parses the body an extra time, so it is used only for large ones. Pydantic reports all the errors of
    a small body within 30 ms.
    """
    if model is NewTasks and any(islice(scan_members(body, b"tasks"), PARSED_TASKS_MAX, None)):
        raise BadRequest(f"tasks: should hold at most {BATCH_TASKS_MAX}, not over {PARSED_TASKS_MAX}")
    try:
        found = from_json(body, cache_strings=False)
    except ValueError:
        return  # pydantic reports the syntax error with its position
    precheck_parsed(model, found, ())


def precheck_parsed(model: type[BaseModel], found: Any, place: tuple[str | int, ...]) -> None:
    """Like `precheck_body`, for the parsed value at `place`."""
    details = list(islice(_errors(model, found, place), FIELD_ERRORS_MAX + 1))
    if len(details) > FIELD_ERRORS_MAX:
        raise BadRequest(f"{validation_error(details[:FIELD_ERRORS_MAX]).text}; and more")


def _errors(model: type[BaseModel], found: Any, place: tuple[str | int, ...]) -> Iterator[dict[str, Any]]:
    """Yield errors in pydantic's format. A value of the wrong type is a single error, left to pydantic."""
    if not isinstance(found, dict):
        return
    for name, value in found.items():
        if name not in model.model_fields:
            yield {"type": "extra_forbidden", "loc": (*place, name), "msg": ""}
        elif name in _LENGTHS_MAX and isinstance(value, list | dict) and len(value) > _LENGTHS_MAX[name]:
            text = f"should hold at most {_LENGTHS_MAX[name]}, not {len(value)}"
            raise validation_error([{"type": "too_long", "loc": (*place, name), "msg": text}])
    if model is NewTasks and isinstance(tasks := found.get("tasks"), list):
        for number, task in enumerate(tasks):
            yield from _errors(NewTask, task, (*place, "tasks", number))
    elif model is NewTask:
        yield from _errors(RetryPolicyBody, found.get("retry"), (*place, "retry"))
        yield from _errors(ConcurrencyBody, found.get("concurrency"), (*place, "concurrency"))
        yield from _errors(RateBody, found.get("rate"), (*place, "rate"))
        yield from _errors(DebounceBody, found.get("debounce"), (*place, "debounce"))
        yield from _errors(BreakerBody, found.get("breaker"), (*place, "breaker"))
        for name, row in (("concurrency_limits", ConcurrencyBody), ("rates", RateBody)):
            if isinstance(limits := found.get(name), list):
                for number, limit in enumerate(limits):
                    yield from _errors(row, limit, (*place, name, number))
        if isinstance(metadata := found.get("metadata"), dict):
            for name, value in metadata.items():
                if not isinstance(value, str):
                    yield {
                        "type": "string_type",
                        "loc": (*place, "metadata", name),
                        "msg": "should be a string",
                    }
