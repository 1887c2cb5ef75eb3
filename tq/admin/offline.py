"""Runs `tq.broker.offline` in a subprocess to work on a data directory.

`tq.admin` does not import the broker, which keeps it fast to start and independent of the broker's release.
The subprocess prints one JSON object per line.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from base64 import b64decode
from collections.abc import Generator
from pathlib import Path
from typing import Any, NamedTuple

from tq.admin.backups import Backup, sync_directory
from tq.admin.output.progress import progress

MARKER, LOCK, JOURNAL = "node.json", "LOCK", "journal"
SCRATCH = ".restoring"

PROGRAM = (sys.executable, "-m", "tq.broker.offline")
LIBRARIES = ("rocksdict",)


class OfflineFailed(Exception):
    """The subprocess reported an error."""


class Exported(NamedTuple):
    """An `Item` of `tq.broker.offline.export`, with its value still a row. `size` is in bytes."""

    size: int
    kind: str
    value: Any
    task_id: bytes
    text: str
    label: str
    dependencies: tuple[bytes, ...]


def export(backup: Path, namespace: str, queue: str) -> Generator[Exported, None, None]:
    """Yield what a namespace of a backup holds, its settings first. Raises OfflineFailed."""
    import msgpack

    command = [*PROGRAM, "export", str(backup), namespace, queue]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as tool:
        assert tool.stdout is not None
        assert tool.stderr is not None
        try:
            for event in map(_event, tool.stdout):
                if event.get("event") == "item":
                    row = b64decode(event["row"])
                    yield Exported(len(row), *msgpack.unpackb(row, use_list=False))
                elif event.get("event") == "exported":
                    return
                elif event.get("event") == "refused":
                    raise OfflineFailed(str(event["text"]))
            raise OfflineFailed(_last_line(tool.stderr.read()) or "tq.broker.offline exited without output")
        finally:
            tool.kill()


def verify_rows(directory: Path) -> list[str]:
    """Read every row of a backup or a stopped broker's data directory; return the problems found.

    Raises OfflineFailed if the directory cannot be inspected, for example while a broker is using it.
    """
    rows: dict[object, int] = {}
    with (
        subprocess.Popen(
            [*PROGRAM, "verify", str(directory)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as tool,
        progress("verifying rows", None) as advance,
    ):
        assert tool.stdout is not None
        assert tool.stderr is not None
        for line in tool.stdout:
            event = _event(line)
            if event.get("event") == "verified":
                return [str(text) for text in event["damages"]]
            if event.get("event") == "refused":
                raise OfflineFailed(str(event["text"]))
            read = event.get("rows", 0)
            advance(read - rows.get(event.get("place"), 0))
            rows[event.get("place")] = read
        raise OfflineFailed(_last_line(tool.stderr.read()) or "tq.broker.offline exited without output")


def finish_restore(data_dir: Path, backup: Backup, *, is_node: bool) -> None:
    """Turn a restored store into a data directory whose log continues after the backup.

    The marker is moved into place last, atomically. A broker refuses data without a marker, so it never
    starts on an interrupted restore. Set `is_node` for a cluster member. Raises OfflineFailed or OSError.
    """
    scratch = data_dir / SCRATCH
    _run("begin-behind", str(scratch), str(backup.log_index), *(["cluster"] if is_node else []))
    _run("raise-format", str(scratch), str(backup.format))
    os.replace(scratch / JOURNAL, data_dir / JOURNAL)
    (scratch / LOCK).unlink()
    os.replace(scratch / MARKER, data_dir / MARKER)
    scratch.rmdir()
    sync_directory(data_dir)


def _run(*arguments: str) -> None:
    done = subprocess.run([*PROGRAM, *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        reason = _event(_last_line(done.stdout)).get("text") or _last_line(done.stderr)
        raise OfflineFailed(str(reason or "tq.broker.offline exited without output"))


def _event(line: str) -> dict[str, Any]:
    """Parse an output line; anything but a JSON object gives an empty event."""
    try:
        document = json.loads(line)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1] if lines else ""
