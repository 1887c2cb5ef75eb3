"""Runs `tq.broker.offline` in a subprocess to work on a data directory.

`tq.admin` does not import the broker, which keeps it fast to start and independent of the broker's release.
The subprocess prints one JSON object per line.
"""

import json
import os
import shutil
import subprocess
import sys
from base64 import b64decode
from collections.abc import Callable, Generator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from tq.admin.backups import sync_directory
from tq.admin.output.progress import progress

MARKER, LOCK, JOURNAL = "node.json", "LOCK", "journal"
STORE, RESTORED, BACKUP_URL = "store", "RESTORED", "BACKUP_URL"
SCRATCH = ".restoring"

PROGRAM = (sys.executable, "-m", "tq.broker.offline")
LIBRARIES = ("rocksdict",)


class OfflineFailed(Exception):
    """The subprocess reported an error."""


class SourceCorrupt(OfflineFailed):
    """The data that an offline command was to read is missing or corrupt."""


class Span(NamedTuple):
    """A period that a continuous backup can restore, in Unix milliseconds."""

    generation: int
    first_ms: int
    last_ms: int
    bases: int


class Rebuilt(NamedTuple):
    """The result of rebuilding a store from a backup or a data directory. See `tq.broker.offline.rebuild`."""

    last_index: int
    version: int
    time_ms: int
    store_index: int
    skipped: list[str]


class RestorePoint(NamedTuple):
    """Selects a state of a continuous backup. None stands for the latest."""

    until_ms: int | None = None
    generation: int | None = None


class Exported(NamedTuple):
    """An `Item` of `tq.broker.offline.export`, with its value still a row. `size` is in bytes."""

    size: int
    kind: str
    value: Any
    task_id: bytes
    text: str
    label: str
    dependencies: tuple[bytes, ...]


def export(backup: Path, namespace: str, queue: str) -> Generator[Exported]:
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
    with progress("verifying rows", None) as advance:

        def on_progress(event: dict[str, Any]) -> None:
            advance(event["rows"] - rows.get(event["place"], 0))
            rows[event["place"]] = event["rows"]

        return [str(text) for text in _run("verify", str(directory), on_progress=on_progress)["damages"]]


def list_spans(url: str) -> list[Span]:
    """List the spans of a continuous backup, oldest first. Raises OfflineFailed."""
    return [Span(*each) for each in _run("times", url)["spans"]]


def rebuild(source: str, directory: Path, point: RestorePoint, *, ends_leases: bool = False) -> Rebuilt:
    """Create a store in `directory` from a continuous backup's URL or a data directory.

    ends_leases: see `end_leases`. The leases of a data directory stay, since it has lost no write.
    Raises OfflineFailed, and then leaves no store.
    """
    numbers = ("" if each is None else str(max(each, 0)) for each in point)
    arguments = ("restore" if ends_leases else "rebuild", source, str(directory / STORE), *numbers)
    try:
        with ExitStack() as bar:
            advance = bar.enter_context(progress("reading", None))

            def on_progress(event: dict[str, Any]) -> None:
                nonlocal advance
                if "total" in event:
                    bar.close()
                    advance = bar.enter_context(progress("reading", event["total"]))
                else:
                    advance(event["bytes"])

            result = _run(*arguments, on_progress=on_progress)
    except BaseException:
        shutil.rmtree(directory / STORE, ignore_errors=True)
        raise
    return Rebuilt(*(result[name] for name in Rebuilt._fields))


def end_leases(directory: Path) -> int:
    """Requeue the running tasks in the copy of a backup, and return its new index. Raises OfflineFailed."""
    return int(_run("end-leases", str(directory / STORE))["store_index"])


def finish_restore(data_dir: Path, log_index: int, version: int, *, is_node: bool, url: str = "") -> None:
    """Turn a restored store into a data directory whose log continues after the backup.

    The marker is moved into place last, atomically. A broker refuses data without a marker, so it never
    starts on an interrupted restore. Set `is_node` for a cluster member. Raises OfflineFailed or OSError.

    url: that of the continuous backup. If its directory is missing later, the broker does not create it.
    """
    scratch = data_dir / SCRATCH
    if url:
        with (data_dir / BACKUP_URL).open("wb") as file:
            file.write(os.fsencode(url.rstrip("/")))
            file.flush()
            os.fsync(file.fileno())
    _run("begin-behind", str(scratch), str(log_index), *(["cluster"] if is_node else []))
    _run("raise-format", str(scratch), str(version))
    os.replace(scratch / JOURNAL, data_dir / JOURNAL)
    (scratch / LOCK).unlink()
    (data_dir / RESTORED).touch()
    os.replace(scratch / MARKER, data_dir / MARKER)
    scratch.rmdir()
    sync_directory(data_dir)


def _run(
    *arguments: str, on_progress: Callable[[dict[str, Any]], None] = lambda event: None
) -> dict[str, Any]:
    """Run a command and return its last event. Raises OfflineFailed."""
    command, pipe, last = [*PROGRAM, *arguments], subprocess.PIPE, {}
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as tool:
        assert tool.stdout is not None
        assert tool.stderr is not None
        try:
            for event in filter(None, map(_event, tool.stdout)):
                if event.get("event") == "progress":
                    on_progress(event)
                else:
                    last = event
            errors = tool.stderr.read()
        except BaseException:
            tool.kill()
            raise
    if last.get("event") == "refused":
        raise (SourceCorrupt if last.get("is_corrupt") else OfflineFailed)(str(last["text"]))
    if tool.returncode or not last:
        raise OfflineFailed(_last_line(errors) or "tq.broker.offline exited without output")
    return last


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
