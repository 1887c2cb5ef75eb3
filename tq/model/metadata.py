"""The metadata entries that tq adds to a task. A worker that does not know one ignores it."""

from collections.abc import Mapping
from datetime import datetime

from tq.model.limits import METADATA_ITEMS_MAX
from tq.model.parsing import from_epoch_ms
from tq.model.payloads import Readable
from tq.model.task import METADATA_BYTES_MAX, TaskSpec

SCHEDULED_AT = "tq.scheduled_at"
"""The due time of the scheduled run that the task belongs to, in ISO 8601."""
JSON_ARGUMENTS = "tq.json_arguments"
"""The arguments were sent as JSON and repacked as msgpack. The value is the `tq.model.payloads.call_form`."""
CONVERT = "tq.convert"
"""The arguments may be plain data from another language, so a worker converts them to their annotations."""
INPUT_NAME = "tq.input_name"
"""The parameter of an external task that the previous result of a chain stands for."""
LIMITS_OFF = "tq.limits_off"
"""The declared limits that the sender turned off, separated by commas."""
ALIASES = "tq.aliases"
"""The earlier names of the task's type, one a line. A task with such a name may stand for this one."""
RESTARTS = "tq.restarts"
"""What `ctx.restarts` adds to the broker's count, which starts at 0 in a task recovered from a backup."""
PROPAGATED = "tq.propagated"
"""The keys that the sender's OpenTelemetry propagator added beside the W3C trace, separated by commas."""
REQUEST_ID = "request_id"
"""An application's entry, which becomes a field of the task's log lines."""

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
    """Return 0 unless the entry holds a count. Any sender can set it."""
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
