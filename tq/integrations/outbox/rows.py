"""How a task is stored in an outbox row."""

from typing import Any, Protocol, get_args, get_type_hints

import msgpack

from tq import BadRequest, Task
from tq.client.chunking import validation_problem
from tq.integrations.outbox.ordering import NO_KEYS, Keys, keys_of
from tq.model import ids
from tq.model.task import TaskSpec


class Row(Protocol):
    """The columns that a relay reads."""

    @property
    def id(self) -> int: ...
    @property
    def task_id(self) -> object: ...
    @property
    def task_type(self) -> str: ...
    @property
    def queue(self) -> str: ...
    @property
    def is_scheduled(self) -> bool: ...
    @property
    def spec(self) -> bytes | memoryview: ...
    @property
    def rejections(self) -> int: ...


def columns_of(task: Task) -> dict[str, Any]:
    """Return the values of a new row. Raises BadRequest if no broker would accept the task."""
    spec = task.spec_with(ids.new_id())
    if problem := validation_problem(spec):
        raise BadRequest(f"{spec.task_type}: {problem}")
    return {
        "task_id": ids.to_text(spec.task_id),
        "task_type": spec.task_type,
        "queue": spec.queue,
        "is_scheduled": bool(spec.schedule_at_ms or spec.delay_ms),
        "spec": encode(spec),
    }


def encode(spec: TaskSpec) -> bytes:
    """Encode the fields that are set, by name, so that rows stay readable across versions of tq."""
    defaults = TaskSpec._field_defaults
    fields = {
        name: value
        for name, value in spec._asdict().items()
        if name not in defaults or value != defaults[name]
    }
    return bytes(msgpack.packb(fields))


def decode(data: bytes | memoryview) -> TaskSpec:
    """Decode a row's task. Raises BadRequest if the data is damaged or uses a field from a later version."""
    try:
        fields = msgpack.unpackb(data, use_list=False)
        return TaskSpec(**{name: _restore(_FIELD_TYPES[name], value) for name, value in fields.items()})
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise BadRequest(f"this version of tq cannot decode the row: {error!r:.200}") from error


def keys_in(data: bytes | memoryview) -> Keys:
    """Return the keys of an encoded task. One that cannot be decoded has none."""
    if _FLOW_FIELD not in bytes(data):
        return NO_KEYS
    try:
        return keys_of(decode(data))
    except BadRequest:
        return NO_KEYS


def needs_new_id(data: bytes, follows_another: bool) -> bool:
    """Whether a row must get a new id at commit, so that it is relayed in the order of commits.

    That is so if it has a key, or may depend on another row that gets one.
    """
    return bool(keys_in(data) or (follows_another and decode(data).dependencies))


_FIELD_TYPES = get_type_hints(TaskSpec)
_FLOW_FIELD = b"\xa4flow"


def _restore(annotation: Any, value: Any) -> Any:
    """Rebuild a named tuple, such as the retry policy, which msgpack decodes as a plain one."""
    if isinstance(value, tuple):
        for cls in (annotation, *get_args(annotation)):
            if hasattr(cls, "_fields"):
                return cls(*value)
    return value
