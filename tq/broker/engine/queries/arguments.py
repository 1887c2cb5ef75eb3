"""Renders payloads as one line, for task lists and search. What a list shows is what a search matches."""

import json
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from tq.broker.engine.commit.codec import unpack_ended
from tq.broker.machine.parameters import ParameterPeriod, in_force, read_periods
from tq.broker.machine.records import Member
from tq.broker.machine.state import MachineState
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import KV_TABLE, Table
from tq.messages.workflows import AS_ARGUMENT
from tq.model.limits import INT_MAX
from tq.model.parameters import UNKNOWN, NamedArguments, Parameters, name_arguments, render_call, render_value
from tq.model.payloads import (
    DISPLAY_BYTES_MAX,
    Readable,
    encryption_key_id,
    is_opaque,
    readable_payload,
    split_call,
)
from tq.model.task import TaskView

SUMMARY_CHARS_MAX = 200
RAW_BYTES_MAX = 256 * 1024
"""How much of a payload that is not decoded is searched as UTF-8 text."""
PAGE_READ_BYTES_MAX = 16 * 1024 * 1024
PAGE_DECODED_BYTES_MAX = 256 * 1024
"""The most bytes of arguments that are decoded per page.

Decoding takes up to 0.3 s per megabyte, and commits wait for it.
"""


def read_payload(store: Store, seq: int) -> bytes:
    return store.get(Table.PAYLOAD, keys.seq_key(seq)) or b""


class DeclaredParameters:
    """Finds the parameter names of one request's tasks, on the disk thread."""

    def __init__(self, store: Store, state: MachineState, as_of_ms: int = INT_MAX) -> None:
        """Create the finder. Parameter names that were declared after `as_of_ms` are ignored."""
        self._as_of_ms = as_of_ms
        self._store = store
        self._state = state
        self._periods: dict[str, list[ParameterPeriod]] = {}

    def of_view(self, task: TaskView) -> tuple[Parameters, ...]:
        """Return the parameters of the view's payload, or of the stored one if it has none."""
        found = in_force(self._periods_of(task.task_type), task.created_ms, task.ended_ms)
        member = self._find_member(task.task_id)[0] if found and task.run_id else None
        shown = tuple(dict.fromkeys(each.without_defaults() for each in found))
        return _without_input(shown, member, is_delivered=task.payload is not None)

    def of_stored(self, task_id: bytes, task_type: str, created_ms: int) -> tuple[Parameters, ...]:
        if not (periods := self._periods_of(task_type)):
            return ()
        member, ended_ms = self._find_member(task_id)
        return _without_input(in_force(periods, created_ms, ended_ms), member, is_delivered=False)

    def _periods_of(self, task_type: str) -> list[ParameterPeriod]:
        if task_type not in self._periods:
            periods = read_periods(partial(self._store.get, KV_TABLE), task_type)
            self._periods[task_type] = [
                each._replace(until_ms=0) if each.until_ms > self._as_of_ms else each
                for each in periods
                if each.since_ms <= self._as_of_ms
            ]
        return self._periods[task_type]

    def _find_member(self, task_id: bytes) -> tuple[Member | None, int]:
        """Return the task's place in a workflow, and when it ended."""
        if (task := self._state.live_tasks.get(task_id)) is not None:
            return None if task.extras is None else task.extras.member, 0
        value = self._store.get(Table.ENDED, task_id)
        record = None if value is None else unpack_ended(value)
        return (None, 0) if record is None else (record.member, record.ended_ms)


def _without_input(
    found: tuple[Parameters, ...], member: Member | None, *, is_delivered: bool
) -> tuple[Parameters, ...]:
    """Leave out the parameter that a previous result fills.

    A stored payload never has the previous result, and a delivered one has it once there is one.
    """
    if member is None or member.input_mode != AS_ARGUMENT:
        return found
    lacks_input = not is_delivered if member.input_seq else not member.is_started
    return tuple(each.without_first() for each in found) if lacks_input else found


class UnreadableArguments(Exception):
    """Raised if the broker cannot read a task's argument.

    The payload is encrypted, offloaded, too large or no call, or the argument has no known name or default.
    """


def find_argument(payload: bytes, parameters: Sequence[Parameters], name: str) -> list[object]:
    """Return the argument or field of this name, such as `order.id`, or nothing if the call has none.

    An omitted argument has the default of the last `parameters`. Raises UnreadableArguments.
    """
    named, has_unnamed = _named_arguments(payload, parameters)
    arguments = {each.removesuffix("[]"): value for each, value in named}
    first, *fields = [name] if name in arguments else name.split(".")
    if first in arguments:
        return _find_field(arguments[first], fields)
    if has_unnamed:
        raise UnreadableArguments
    newest = parameters[-1] if parameters else UNKNOWN
    if (default := dict(newest.defaults).get(first)) is not None:
        with suppress(ValueError):
            return _find_field(json.loads(default), fields)
    if first in newest.names[newest.required :]:
        raise UnreadableArguments
    return []


def _named_arguments(payload: bytes, parameters: Sequence[Parameters]) -> tuple[NamedArguments, bool]:
    """Return the arguments whose names are known, and whether there are others."""
    if not payload:
        return [], False
    readable = readable_payload(payload)
    if readable is None or readable.format in ("encrypted", "offloaded", "text"):
        raise UnreadableArguments
    if (named := name_arguments(*readable, parameters)) is not None:
        return named, False
    _, args, kwargs = split_call(readable.value)
    return list(kwargs.items()), bool(args)


def _find_field(value: object, fields: list[str]) -> list[object]:
    if is_opaque(value):
        raise UnreadableArguments
    if not fields:
        return [value]
    return _find_field(value[fields[0]], fields[1:]) if isinstance(value, dict) and fields[0] in value else []


def value_text(value: object) -> str:
    return value if isinstance(value, str) else _render(value)


def spells(text: str, value: object) -> bool:
    """Whether a filter's text stands for this value, with or without quotes.

    JSON's `true` and `null` work.
    """
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        text = text[1:-1]
    return text == value_text(value) or (not isinstance(value, str) and text == render_value(value))


def searchable_text(payload: bytes, parameters: Sequence[Parameters] = ()) -> str:
    """Return the arguments in full, or the strings near the start of a large or binary payload."""
    readable = readable_payload(payload)
    if readable is None:
        return payload[:RAW_BYTES_MAX].decode(errors="replace")
    named = name_arguments(*readable, parameters)
    return f"{_render_payload(readable)}\n{render_call(named)}" if named else _render_payload(readable)


def summarize(payload: bytes, parameters: Sequence[Parameters] = ()) -> str:
    """Return a short printable line such as `4017, currency="EUR"`, or the size if it cannot be decoded."""
    readable = readable_payload(payload)
    if readable is None:
        return _size(payload)
    named = name_arguments(*readable, parameters)
    text = _render_payload(readable) if named is None else render_call(named)
    line = " ".join(text[: 4 * SUMMARY_CHARS_MAX].split())
    if not line.isprintable():
        line = "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in line)
    is_cut = len(line) > SUMMARY_CHARS_MAX or len(text) > 4 * SUMMARY_CHARS_MAX
    return f"{line[: SUMMARY_CHARS_MAX - 1]}…" if is_cut else line


class PageArguments:
    """Summarizes the payloads of one page of a task list, until it has read or decoded too many bytes."""

    def __init__(self) -> None:
        self._read_left = PAGE_READ_BYTES_MAX
        self._decoded_left = PAGE_DECODED_BYTES_MAX

    def read(self, store: Store, seq: int, parameters: Sequence[Parameters]) -> str:
        """Summarize a stored payload, on the disk thread. Past the budget, return an ellipsis."""
        return self.of(read_payload(store, seq), parameters) if self._read_left > 0 else "…"

    def of(self, payload: bytes, parameters: Sequence[Parameters] = ()) -> str:
        """Summarize a payload or, past the budget, return only its size."""
        self._read_left -= len(payload)
        if encryption_key_id(payload) is not None:
            return summarize(payload)
        if len(payload) > min(self._decoded_left, DISPLAY_BYTES_MAX):
            return _size(payload)
        self._decoded_left -= len(payload)
        return summarize(payload, parameters)


def _size(payload: bytes) -> str:
    return f"({len(payload):,} bytes)" if payload else ""


def _render_payload(readable: Readable) -> str:
    match readable.value:
        case {"key_id": key_id} if readable.format == "encrypted":
            return f"(encrypted with the key {key_id})"
        case str(text) if readable.format == "text":
            return text
        case {"args": list(args), "kwargs": dict(kwargs), **rest} if not rest:
            named = (f"{name}={_render(value)}" for name, value in kwargs.items())
            return ", ".join([*map(_render, args), *named])
    return _render(readable.value)


def _render(value: object) -> str:
    """Format like JSON but without escapes, so that a search finds strings as they were written."""
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, list):
        return f"[{', '.join(map(_render, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join([f'"{key}": {_render(item)}' for key, item in value.items()]) + "}"
    return str(value) if type(value) is int else json.dumps(value)
