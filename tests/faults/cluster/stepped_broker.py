"""tq-broker with an adjustable wall clock.

Wall time is offset by the signed 64-bit nanosecond count in the file named by CHAOS_CLOCK. Monotonic time is
unchanged, as in a real clock step, and so are the timestamps in RocksDB's own log.
"""

from __future__ import annotations

import mmap
import os
import sys
import time
from pathlib import Path
from struct import Struct

VARIABLE = "CHAOS_CLOCK"
OFFSET_NS = Struct("<q")


def shift_time(path: Path) -> None:
    """Let `time.time_ns` and `time.time` follow the file from now on."""
    with path.open("rb") as file:
        offset = mmap.mmap(file.fileno(), OFFSET_NS.size, access=mmap.ACCESS_READ)
    real_ns = time.time_ns

    def shifted_ns() -> int:
        shift: int = OFFSET_NS.unpack_from(offset)[0]
        return real_ns() + shift

    time.time_ns = shifted_ns
    time.time = lambda: shifted_ns() / 1e9


if __name__ == "__main__":
    shift_time(Path(os.environ[VARIABLE]))
    from tq.broker.main import main  # import after patching the clock

    sys.exit(main())
