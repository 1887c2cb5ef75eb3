"""The journal works with the file API of macOS, emulated here by hiding and adding attributes."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import fcntl, os, sys

del os.fdatasync, os.posix_fallocate
fcntl.F_FULLFSYNC, commands = 51, []
fcntl.fcntl = lambda descriptor, command: commands.append(command) or os.fsync(descriptor)

from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import Family

for key in (b"first", b"second"):
    database = Database.open(sys.argv[1], [Family("rows")], create=True, cache_bytes=1 << 20)
    batch = database.batch()
    batch.put(key, b"value", database.handles["rows"])
    commands.clear()
    database.write(batch)
    database.sync(b"")
    assert commands == [fcntl.F_FULLFSYNC], commands
    database.preallocate_wal()
    assert database.get(database.families["rows"], b"first") == b"value"
    database.close()
"""


def test_a_synced_write_uses_f_fullfsync_and_no_linux_only_call(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path / "db"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
