"""The file in which a stopping node keeps the history rows that the log does not have yet.

When a whole cluster stops, its last leader may have no quorum to save them. Every node has counted them, so
each keeps its own copy, and whichever is elected next saves it. Losing the file loses only those counts.
"""

import zlib
from pathlib import Path
from typing import NamedTuple

import msgpack

from tq.broker.rocksdb.files import write_durably
from tq.telemetry.logs import get_logger

FILE_NAME = "history.unsaved"

_log = get_logger("broker")


class Unsaved(NamedTuple):
    """One namespace's history rows that the log lacks, by name. They count entries up to `applied_index`."""

    applied_index: int
    rows: dict[str, bytes]


def write_unsaved(data_dir: str, by_namespace: dict[int, Unsaved]) -> None:
    body = msgpack.packb(by_namespace)
    try:
        write_durably(Path(data_dir, FILE_NAME), _checksum(body) + body)
    except OSError as error:
        _warn(f"cannot be written: {error.strerror or error}")


def take_unsaved(data_dir: str) -> dict[int, Unsaved]:
    """Read the file and delete it, so that a start after a crash cannot use it again."""
    path = Path(data_dir, FILE_NAME)
    try:
        content = path.read_bytes()
        path.unlink()
    except FileNotFoundError:
        return {}
    except OSError as error:
        _warn(f"cannot be read: {error.strerror or error}")
        return {}
    body = content[4:]
    if not body or content[:4] != _checksum(body):
        _warn("is corrupt")
        return {}
    return {number: Unsaved(*each) for number, each in msgpack.unpackb(body, strict_map_key=False).items()}


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(4)


def _warn(problem: str) -> None:
    _log.warning("history_lost", f"{FILE_NAME} {problem}; charts may lack the seconds before the last stop")
