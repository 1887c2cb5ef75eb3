"""Refuses the faults that a body can hold by the million, before pydantic makes an error of each.

Pydantic collects everything that is wrong, which is what senders of a few wrong fields want; a million of them held the
broker's loop for seconds, and 50 are told. What may be there any number of times is looked for here: fields that are not
known, metadata that is no text, and what is too long. Lists of ids and delays end at their first fault (`FailFast`).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from pydantic import BaseModel
from pydantic_core import from_json

from tq.broker.api.rest.errors import FIELD_ERRORS_MAX, validation_error
from tq.broker.api.rest.models.requests import (
    BATCH_TASKS_MAX,
    METADATA_MAX,
    NewTask,
    NewTasks,
    RetryPolicyBody,
)
from tq.errors import BadRequest
from tq.retry import CUSTOM_DELAYS_MAX
from tq.task import DEPENDENCIES_MAX

_LONGEST = {
    "tasks": BATCH_TASKS_MAX,
    "dependencies": DEPENDENCIES_MAX,
    "delays_seconds": CUSTOM_DELAYS_MAX,
    "metadata": METADATA_MAX,
}
"""Lists and objects by the name of their field. Pydantic looks at every item of one that is too long."""


def precheck_body(model: type[BaseModel], body: bytes) -> None:
    """Raises BadRequest with the first faults when there are more of these than are shown, or with what is too long.

    Fewer are left to pydantic, which finds the others, too. For what takes long: it is parsed once more for this, and few parts
    have as few faults, which pydantic tells in 30 ms.
    """
    try:
        found = from_json(body, cache_strings=False)
    except ValueError:
        return  # pydantic comes no further either, and says where
    faults = list(islice(_faults(model, found, ()), FIELD_ERRORS_MAX + 1))
    if len(faults) > FIELD_ERRORS_MAX:
        raise BadRequest(f"{validation_error(faults[:FIELD_ERRORS_MAX]).text}; and more")


def _faults(model: type[BaseModel], found: Any, place: tuple[str | int, ...]) -> Iterator[dict[str, Any]]:
    """In the form of pydantic's errors. Raises BadRequest for what is too long.

    What is no object, or no list, is one fault, and not looked for here.
    """
    if not isinstance(found, dict):
        return
    for name, value in found.items():
        if name not in model.model_fields:
            yield {"type": "extra_forbidden", "loc": (*place, name), "msg": ""}
        elif name in _LONGEST and isinstance(value, list | dict) and len(value) > _LONGEST[name]:
            text = f"should hold at most {_LONGEST[name]}, not {len(value)}"
            raise validation_error([{"type": "too_long", "loc": (*place, name), "msg": text}])
    if model is NewTasks and isinstance(tasks := found.get("tasks"), list):
        for number, task in enumerate(tasks):
            yield from _faults(NewTask, task, (*place, "tasks", number))
    elif model is NewTask:
        yield from _faults(RetryPolicyBody, found.get("retry"), (*place, "retry"))
        if isinstance(metadata := found.get("metadata"), dict):
            for name, value in metadata.items():
                if not isinstance(value, str):
                    yield {"type": "string_type", "loc": (*place, "metadata", name), "msg": "should be text"}
