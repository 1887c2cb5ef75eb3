"""A database whose write has failed can still be closed, and opened again in the same process."""

import subprocess
import sys

from tests.support.waiting import DEADLINE_S

WRITER = """
import os, resource, sys
from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import Family

def open_database():
    return Database.open(sys.argv[1], (Family("a"), Family("b")), create=True, cache_bytes=1024**2)

database = open_database()
database.put(database.families["a"], b"key", b"kept")
database.sync()
limits = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, limits[1]))
try:
    database.put(database.families["a"], b"large", os.urandom(2_000_000))
except OSError:
    print("failed")
database.close()
resource.setrlimit(resource.RLIMIT_FSIZE, limits)
again = open_database()
print(again.get(again.families["a"], b"key").decode())
again.close()
"""


def test_closing_after_a_failed_write_releases_the_database(tmp_path):
    command = [sys.executable, "-c", WRITER, str(tmp_path / "store")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)

    assert result.stdout.split() == ["failed", "kept"], result.stderr
