"""Gives subprocesses the disk and the network of a cloud, on loopback. Needs Linux and a C compiler.

Unlike `slow_disk` and `slow_proxy`, it is cheap for large values. Its syncs make nothing durable.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from lab.shell import run

SYNC_US = 3_000
DISK_MB_PER_S = 125
"""The rate that a general-purpose cloud volume has by default."""
ONE_WAY_US = 700
"""With the relay's own wake-ups, a round trip takes about 1.5 ms."""
SOURCES = Path(__file__).parent


@contextmanager
def slow_site(*, flush_ms: int = 0) -> Iterator[None]:
    """Slow the processes started in the block. `flush_ms` is added to the sync of a RocksDB table."""
    with tempfile.TemporaryDirectory() as directory:
        library, relay = f"{directory}/slow_site.so", f"{directory}/slow_relay"
        run("cc", "-std=gnu23", "-O2", "-shared", "-fPIC", "-o", library, str(SOURCES / "slow_site.c"))
        run("cc", "-std=gnu23", "-O2", "-pthread", "-o", relay, str(SOURCES / "slow_relay.c"))
        with subprocess.Popen([relay, str(ONE_WAY_US)], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                settings = {
                    "LD_PRELOAD": library,
                    "SLOW_SYNC_US": str(SYNC_US),
                    "SLOW_MB_S": str(DISK_MB_PER_S),
                    "SLOW_TABLE_MS": str(flush_ms),
                    "SLOW_RELAY_PORT": str(int(process.stdout.readline())),
                }
                with patch.dict(os.environ, settings):
                    yield
            finally:
                process.kill()
