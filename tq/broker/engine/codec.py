"""Encodes and decodes log entries and store rows.

An entry is msgpack `[format, now_ms, [[code, *fields], ...]]`. Row values are msgpack, except for payloads,
results and ids, which are raw. Fields added since a row was written take their defaults. Unknown formats,
commands and cluster versions are errors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgpack

from tq.broker.machine.commands import (
    COMMAND_CODES,
    AddNodes,
    Command,
    DeleteTasks,
    ExpireFields,
    ExtendLeases,
    FireSchedule,
    FreeKinds,
    ImportTasks,
    OpenSession,
    PutSchedule,
    RaiseVersion,
    ReclaimFields,
    RecordStep,
    SetQueueWeights,
    SettleTasks,
    SubmitTasks,
    UpdatePrefetch,
    WaitForStep,
)
from tq.broker.machine.effects import RowValue
from tq.broker.machine.records import EndedRecord, decode_retry_policy
from tq.broker.machine.schedules import decode_schedule_spec
from tq.broker.machine.task_fields import decode_task_spec
from tq.broker.machine.versions import BASE_VERSION, require_supported
from tq.broker.storage import keys
from tq.broker.tables import Table
from tq.errors import StoreDamaged
from tq.messages import ErrorHandler, SettleItem, StepRef, WorkflowNode
from tq.task import Attempt, Counters, EndedTask, TaskSpec

ENTRY_FORMAT = 1

_SPEC_BASE_WIDTH = TaskSpec._fields.index("metadata") + 1
_SPEC_ADDED_DEFAULTS = TaskSpec(b"", "")[_SPEC_BASE_WIDTH:]
_NODE_ON_ERROR = WorkflowNode._fields.index("on_error")
_ENDED_RETRY, _ENDED_COUNTERS = map(EndedRecord._fields.index, ("retry", "counters"))

_pack = msgpack.Packer(autoreset=True).pack
_CLASS_OF_CODE: dict[int, Any] = {code: kind for kind, code in COMMAND_CODES.items()}


def pack_entry(now_ms: int, commands: Sequence[Command], version: int = BASE_VERSION) -> bytes:
    """Encode an entry whose commands apply at `now_ms`, for a cluster at this version."""
    if version == BASE_VERSION:
        rows = [_encode_for_version_1(command) for command in commands]
    else:
        rows = [(COMMAND_CODES[type(command)], *command) for command in commands]
    packed: bytes = _pack((ENTRY_FORMAT, now_ms, rows))
    return packed


def _encode_for_version_1(command: Command) -> tuple[object, ...]:
    """A task that sets no field added after version 1 keeps that version's width, which old nodes require."""
    if type(command) is not SubmitTasks:
        return (COMMAND_CODES[type(command)], *command)
    width, unset = _SPEC_BASE_WIDTH, _SPEC_ADDED_DEFAULTS
    rows = [task[:width] if task[width:] == unset else task for task in command.tasks]
    return (COMMAND_CODES[SubmitTasks], rows)


def unpack_entry(data: bytes) -> tuple[int, list[Command]]:
    """Return (now_ms, commands). Raises StoreDamaged if unreadable, or Unsupported for a newer version."""
    version, now_ms, rows = _unpack(data)
    if version != ENTRY_FORMAT:
        raise StoreDamaged(
            f"a log entry has format {version}, but this release reads {ENTRY_FORMAT}; upgrade this node"
        )
    return now_ms, [_decode_command(code, fields) for code, *fields in rows]


def _decode_command(code: int, fields: list[Any]) -> Command:
    kind = _CLASS_OF_CODE.get(code)
    if kind is None:
        raise StoreDamaged(
            f"a log entry holds command {code}, which this release does not know; upgrade this node"
        )
    decode = _DECODERS.get(kind)
    command: Command = kind(*fields) if decode is None else decode(fields)
    return command


def _decode_submit(fields: list[Any]) -> SubmitTasks:
    return SubmitTasks(tuple(decode_task_spec(task) for task in fields[0]))


def _decode_add_nodes(fields: list[Any]) -> AddNodes:
    command = AddNodes(*fields)
    caller = None if command.caller is None else StepRef(*command.caller)
    return command._replace(nodes=tuple(map(_decode_node, fields[1])), caller=caller)


def _decode_node(row: list[Any]) -> WorkflowNode:
    if len(row) > _NODE_ON_ERROR and (handler := row[_NODE_ON_ERROR]) is not None:
        row[_NODE_ON_ERROR] = ErrorHandler(decode_task_spec(handler[0]), *handler[1:])
    return WorkflowNode(decode_task_spec(row[0]), *row[1:])


def _decode_import(fields: list[Any]) -> ImportTasks:
    return ImportTasks(tuple(_decode_imported_task(task) for task in fields[0]))


def _decode_imported_task(row: list[Any]) -> EndedTask:
    task = EndedTask(*row)
    return task if task.retry is None else task._replace(retry=decode_retry_policy(task.retry))


def _decode_raise_version(fields: list[Any]) -> RaiseVersion:
    require_supported(fields[0])
    return RaiseVersion(*fields)


def _decode_open_session(fields: list[Any]) -> OpenSession:
    command = OpenSession(*fields)
    return command._replace(
        queues=tuple(command.queues),
        task_types=tuple(command.task_types),
        holds=_decode_leases(command.holds),
    )


def _decode_leases(rows: Iterable[Any]) -> tuple[tuple[bytes, int], ...]:
    return tuple((task_id, token) for task_id, token in rows)


_DECODERS: dict[type[Command], Callable[[list[Any]], Command]] = {
    SubmitTasks: _decode_submit,
    AddNodes: _decode_add_nodes,
    RecordStep: lambda fields: RecordStep(StepRef(*fields[0]), *fields[1:]),
    WaitForStep: lambda fields: WaitForStep(StepRef(*fields[0]), *fields[1:]),
    OpenSession: _decode_open_session,
    UpdatePrefetch: lambda fields: UpdatePrefetch(fields[0], fields[1], *map(_decode_leases, fields[2:])),
    SettleTasks: lambda fields: SettleTasks(fields[0], tuple(SettleItem(*item) for item in fields[1])),
    ExtendLeases: lambda fields: ExtendLeases(
        fields[0], tuple((item[0], item[1], item[2]) for item in fields[1])
    ),
    DeleteTasks: lambda fields: DeleteTasks(tuple(fields[0]), *fields[1:]),
    FreeKinds: lambda fields: FreeKinds(tuple(fields[0])),
    ImportTasks: _decode_import,
    SetQueueWeights: lambda fields: SetQueueWeights(fields[0], tuple(map(tuple, fields[1]))),
    RaiseVersion: _decode_raise_version,
    PutSchedule: lambda fields: PutSchedule(decode_schedule_spec(fields[0]), *fields[1:]),
    FireSchedule: lambda fields: FireSchedule(
        fields[0], fields[1], tuple(map(tuple, fields[2])), *fields[3:]
    ),
    ExpireFields: lambda fields: ExpireFields(tuple(map(tuple, fields[0]))),
    ReclaimFields: lambda fields: ReclaimFields(fields[0], fields[1], tuple(fields[2]), fields[3]),
}


# ---------------------------------------------------------------- rows

_KEY_ENCODERS: dict[Table, Callable[[Any], bytes]] = {
    Table.META: keys.name_key,
    Table.LIVE: keys.seq_key,
    Table.ENDED: bytes,
    Table.PAYLOAD: keys.seq_key,
    Table.EXTRA: lambda key: key if type(key) is bytes else keys.seq_key(key),
    Table.RESULT: keys.seq_key,
    Table.ATTEMPT: lambda key: keys.attempt_key(*key),
    Table.INDEX: lambda key: keys.index_key(*key),
    Table.KIND: keys.kind_key,
    Table.SESSION: bytes,
    Table.UNIQUE: keys.name_key,
    Table.QUEUE: keys.name_key,
    Table.METER: keys.minute_key,
    Table.COUNT: keys.kind_key,
}
_KEY_DECODERS: dict[Table, Callable[[bytes], Any]] = {
    Table.META: keys.name_of,
    Table.LIVE: keys.seq_of,
    Table.KIND: keys.kind_of,
    Table.SESSION: bytes,
    Table.UNIQUE: keys.name_of,
    Table.QUEUE: keys.name_of,
    Table.METER: keys.minute_of,
    Table.COUNT: keys.kind_of,
}


def pack_writes(writes: Iterable[tuple[Table, object, RowValue]]) -> list[tuple[Table, bytes, bytes | None]]:
    """Encode the machine's writes for the store."""
    key_of, pack = _KEY_ENCODERS, _pack
    return [
        (table, key_of[table](key), record if record is None or type(record) is bytes else pack(record))
        for table, key, record in writes
    ]


def unpack_row(table: Table, key: bytes, value: bytes) -> tuple[Any, Any]:
    """Decode a row for `Machine.restore`."""
    return _KEY_DECODERS[table](key), _unpack(value)


def unpack_ended(value: bytes) -> EndedRecord:
    fields = _unpack(value)
    fields[_ENDED_RETRY] = decode_retry_policy(fields[_ENDED_RETRY])
    if fields[_ENDED_COUNTERS] is not None:
        fields[_ENDED_COUNTERS] = Counters(*fields[_ENDED_COUNTERS])
    return EndedRecord(*fields)


def unpack_attempt(value: bytes) -> Attempt:
    return Attempt(*_unpack(value))


def unpack_metadata(value: bytes | None) -> dict[str, str]:
    found: dict[str, str] = {} if value is None else _unpack(value)
    return found


def _unpack(value: bytes) -> Any:
    try:
        return msgpack.unpackb(value, use_list=True, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise StoreDamaged(
            f"a record of {len(value)} bytes cannot be read: {error}; run `tq-admin verify`"
        ) from error
