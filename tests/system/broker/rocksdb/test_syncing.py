"""Syncs release the GIL. strace slows them down in a subprocess, and records the order of events."""

import ctypes
import os
import subprocess
import sys
from glob import glob
from pathlib import Path
from threading import Thread

import pytest

from tests.support.waiting import DEADLINE_S
from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import Family

SYNC_MS = 1_000
"""Delay injected into each sync."""
SLOW_DISK = (
    *("strace", "--follow-forks", "--seccomp-bpf", "--quiet=all", "--trace=fdatasync,getppid"),
    f"--inject=fdatasync:delay_enter={SYNC_MS * 1000}",
)


def run_beside(path: str, job: str) -> None:
    """In the subprocess: call `getppid`, which keeps the GIL, for as long as another thread does the job."""
    database = Database.open(path, (Family("rows"),), create=True, cache_bytes=1024**2)
    batch = database.batch()
    batch.put(b"key", b"value", database.handles["rows"])
    if job == "checkpoint":
        database.write(batch)
        thread = Thread(target=database.checkpoint, args=(f"{path}.copy",))
    elif job == "write":
        thread = Thread(target=lambda: (database.write(batch), database.sync(b"note")))
    else:
        thread = Thread(target=ctypes.PyDLL(None).fdatasync, args=(os.open(path, os.O_RDONLY),))
    thread.start()
    # A checkpoint has flushed once its directory appears.
    while thread.is_alive() and not glob(f"{path}.copy*"):
        os.getppid()
        thread.join(0.01)
    os._exit(0)


def has_run_during_a_sync(trace: str) -> bool:
    syncing = set()
    for line in trace.splitlines():
        thread, event = line.split(maxsplit=1)
        if event.startswith("fdatasync(") and "<unfinished" in event:
            syncing.add(thread)
        elif event.startswith("<... fdatasync resumed>"):
            syncing.remove(thread)
        elif event.startswith("getppid(") and syncing:
            return True
    return False


@pytest.mark.parametrize(
    ("job", "continues"), [("write", True), ("checkpoint", True), ("hold the GIL", False)]
)
def test_the_event_loop_continues_while_the_disk_syncs(tmp_path: Path, job: str, continues: bool) -> None:
    path, trace = str(tmp_path / "database"), tmp_path / "trace"
    code = f"from {__name__} import run_beside; run_beside({path!r}, {job!r})"

    subprocess.run(
        [*SLOW_DISK, f"--output={trace}", sys.executable, "-c", code], check=True, timeout=DEADLINE_S
    )

    assert has_run_during_a_sync(trace.read_text()) == continues
