"""tq-broker whose RocksDB flushes nothing while the file `stalled` is in the directory LAGGING_HOME.

While the file `hung` is there, its store takes no write.
"""

import os
import sys
import time
from pathlib import Path
from threading import Thread

from tests.support.background_work import resume, stop_flushes
from tq.broker.main import main
from tq.broker.storage.rocks import RocksStore

POLL_S = 0.01


def _follow(stalled):
    while True:
        (stop_flushes if stalled.exists() else resume)()
        time.sleep(POLL_S)


def _hang_writes(hung):
    write = RocksStore._write

    def wait_and_write(*arguments):
        while hung.exists():
            time.sleep(POLL_S)
        write(*arguments)

    RocksStore._write = wait_and_write


if __name__ == "__main__":
    home = Path(os.environ["LAGGING_HOME"])
    Thread(target=_follow, args=(home / "stalled",), daemon=True).start()
    _hang_writes(home / "hung")
    sys.exit(main())
