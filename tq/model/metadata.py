"""The metadata entries that tq adds to a task. A worker that does not know one ignores it."""

from collections.abc import Mapping
from datetime import datetime

from tq.model.limits import METADATA_ITEMS_MAX
from tq.model.parsing import from_epoch_ms
from tq.model.payloads import Readable
from tq.model.task import METADATA_BYTES_MAX, TaskSpec

SCHEDULED_AT = "tq.scheduled_at"
"""The metadata key for the due time of the task's scheduled run, in ISO 8601."""
JSON_ARGUMENTS = "tq.json_arguments"
"""The metadata key which says that the arguments were sent as JSON and repacked as msgpack.

The value is the `tq.model.payloads.call_form`.
"""
CONVERT = "tq.convert"
"""The metadata key that tells a worker to convert the arguments to their annotated types.

They may be plain data from another language.
"""
INPUT_NAME = "tq.input_name"
"""The metadata key that names the parameter of an external task which gets a chain's previous result."""
LIMITS_OFF = "tq.limits_off"
"""The metadata key that lists, with commas, the declared limits that the sender turned off."""
ALIASES = "tq.aliases"
"""The metadata key that lists the earlier names of the task's type, one per line.

A task with such a name may stand for this one.
"""
RESTARTS = "tq.restarts"
"""The metadata key for the restarts that a task had before it was recovered from a backup.

`ctx.restarts` adds them to the broker's count, which then starts at 0.
"""
PROPAGATED = "tq.propagated"
"""The metadata key that lists, with commas, the keys that the sender's OpenTelemetry propagator added.

The W3C trace keys are not among them.
"""
REQUEST_ID = "request_id"
"""The metadata key for an application's request id, which is added to the task's log lines."""

_OWN_KEYS = (SCHEDULED_AT, JSON_ARGUMENTS, CONVERT, INPUT_NAME, LIMITS_OFF, ALIASES, RESTARTS)
_RESTARTS_DIGITS_MAX = 18


def with_entries(task: TaskSpec, entries: Mapping[str, str]) -> TaskSpec:
    """Add metadata, unless that would exceed the limits, which a worker enforces on its deliveries."""
    merged = {**task.metadata, **entries}
    size = sum(len(name.encode()) + len(text.encode()) for name, text in merged.items())
    fits = size <= METADATA_BYTES_MAX and len(merged) <= METADATA_ITEMS_MAX
    return task._replace(metadata=merged) if fits else task


def application_entries(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return a copy without tq's entries, which describe one task and must not be passed on."""
    own = (*_OWN_KEYS, *propagated_keys(metadata))
    return {name: text for name, text in metadata.items() if name not in own}


def log_fields(metadata: Mapping[str, str]) -> dict[str, str]:
    return {REQUEST_ID: metadata[REQUEST_ID]} if REQUEST_ID in metadata else {}


def is_call(payload: Readable | None, metadata: Mapping[str, str]) -> bool:
    """Whether a task calls a function, and so returns msgpack. A workflow's member may have no payload."""
    return JSON_ARGUMENTS in metadata or (payload is not None and payload.is_call)


def propagated_keys(metadata: Mapping[str, str]) -> list[str]:
    return [PROPAGATED, *metadata[PROPAGATED].split(",")] if PROPAGATED in metadata else []


def earlier_restarts(metadata: Mapping[str, str]) -> int:
    """Return the count in a task's RESTARTS metadata, or 0 if it is absent or invalid.

    Any sender can set that entry.
    """
    text = metadata.get(RESTARTS, "")
    return int(text) if text.isdecimal() and len(text) <= _RESTARTS_DIGITS_MAX else 0


def due_time_entry(due_ms: int) -> dict[str, str]:
    return {SCHEDULED_AT: f"{from_epoch_ms(due_ms):%Y-%m-%dT%H:%M:%S}.{due_ms % 1000:03}Z"}


def due_time_of(metadata: Mapping[str, str]) -> datetime | None:
    """Return a scheduled task's due time, or None unless its entry holds an aware time.

    Any sender can set it.
    """
    try:
        found = datetime.fromisoformat(metadata[SCHEDULED_AT])
    except KeyError, ValueError:
        return None
    return found if found.tzinfo else None
