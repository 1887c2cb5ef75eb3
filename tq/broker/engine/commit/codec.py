"""Encodes and decodes log entries and store rows.

An entry is msgpack, and its commands are `[[code, *fields], ...]`:

    [1, now_ms, commands]                    for `default` alone
    [2, now_ms, [[number, commands], ...]]   for any namespaces, from cluster version 3

Row values are msgpack, except for payloads, results and ids, which are raw. Fields added since a row was
written take their defaults. Unknown formats, commands and cluster versions are errors.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgpack

from tq.broker.machine.commands import COMMAND_CODES, Command, RaiseVersion
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.effects import RowValue
from tq.broker.machine.gated_fields import as_of_version
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.records import EndedRecord, decode_retry_policy
from tq.broker.machine.versions import BASE_VERSION, require_supported
from tq.broker.storage import keys
from tq.broker.tables import Table
from tq.errors import StoreDamaged
from tq.model.task import Attempt, Counters

ENTRY_FORMAT, NAMESPACES_ENTRY_FORMAT = 1, 2
_HEADER_BYTES_MAX = 16

type NamedCommands = Mapping[int, Sequence[Command]]
"""A log entry's commands for the namespaces other than `default`, by namespace number."""

_ENDED_RETRY, _ENDED_COUNTERS = map(EndedRecord._fields.index, ("retry", "counters"))

_pack = msgpack.Packer(autoreset=True).pack
_DECODER_OF_CODE: dict[int, Callable[[Any], Command]] = {
    code: row_decoder(cls) for cls, code in COMMAND_CODES.items()
}


def pack_entry(
    now_ms: int, commands: Sequence[Command], version: int = BASE_VERSION, named: NamedCommands | None = None
) -> bytes:
    """Encode an entry for a cluster at this version. `commands` are those for `default`."""
    packed: bytes
    if named:
        parts = [
            (number, _rows(each, version)) for number, each in {DEFAULT_NUMBER: commands, **named}.items()
        ]
        packed = _pack((NAMESPACES_ENTRY_FORMAT, now_ms, parts))
    else:
        packed = _pack((ENTRY_FORMAT, now_ms, _rows(commands, version)))
    return packed


def _rows(commands: Sequence[Command], version: int) -> list[tuple[object, ...]]:
    return [(COMMAND_CODES[type(command)], *as_of_version(command, version)) for command in commands]


def unpack_entry(data: bytes) -> tuple[int, Sequence[Command], NamedCommands]:
    """Return (now_ms, commands, named). Raises StoreDamaged, or Unsupported for a newer cluster version."""
    entry_format, now_ms, rows = _unpack(data, use_list=False)
    if entry_format == ENTRY_FORMAT:
        return now_ms, list(map(_decode_command, rows)), {}
    if entry_format != NAMESPACES_ENTRY_FORMAT:
        raise StoreDamaged(
            f"a log entry has format {entry_format}, but this release reads up to {NAMESPACES_ENTRY_FORMAT};"
            " upgrade this node"
        )
    named = {number: list(map(_decode_command, part)) for number, part in rows}
    return now_ms, named.pop(DEFAULT_NUMBER, []), named


def entry_time_ms(data: bytes) -> int:
    """Return an entry's timestamp without decoding its commands."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(data[:_HEADER_BYTES_MAX])
    unpacker.read_array_header()
    unpacker.skip()
    return int(unpacker.unpack())


def _decode_command(row: tuple[Any, ...]) -> Command:
    decode = _DECODER_OF_CODE.get(row[0])
    if decode is None:
        raise StoreDamaged(
            f"a log entry holds command {row[0]}, which this release does not know; upgrade this node"
        )
    command = decode(row[1:])
    if type(command) is RaiseVersion:
        require_supported(command.version)
    return command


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
    Table.KIND: keys.queue_type_key,
    Table.SESSION: bytes,
    Table.UNIQUE: keys.name_key,
    Table.QUEUE: keys.name_key,
    Table.METER: keys.minute_key,
    Table.COUNT: keys.queue_type_key,
}
_KEY_DECODERS: dict[Table, Callable[[bytes], Any]] = {
    Table.META: keys.name_of,
    Table.LIVE: keys.seq_of,
    Table.KIND: keys.queue_type_of,
    Table.SESSION: bytes,
    Table.UNIQUE: keys.name_of,
    Table.QUEUE: keys.name_of,
    Table.METER: keys.minute_of,
    Table.COUNT: keys.queue_type_of,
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


def _unpack(value: bytes, *, use_list: bool = True) -> Any:
    try:
        return msgpack.unpackb(value, use_list=use_list, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise StoreDamaged(
            f"a record of {len(value)} bytes cannot be read: {error}; run `tq-admin verify`"
        ) from error
