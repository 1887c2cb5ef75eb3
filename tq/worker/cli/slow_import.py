"""Logs where the import of the application is, if it takes long."""

import _thread
from collections.abc import Iterator
from contextlib import contextmanager

from tq.telemetry.logs import get_logger
from tq.worker.diagnostics.stacks import thread_stack

log = get_logger("worker")

SLOW_IMPORT_S = 5.0
JOIN_S = 1.0


@contextmanager
def reporting_slow_import(app_path: str) -> Iterator[None]:
    """Log one warning, with this thread's stack, if the block runs for SLOW_IMPORT_S."""
    # Not a threading.Timer, which breaks if the import applies gevent's patches.
    importing, watching, ident = _thread.allocate_lock(), _thread.allocate_lock(), _thread.get_ident()

    def watch() -> None:
        try:
            if not importing.acquire(timeout=SLOW_IMPORT_S):
                _report(app_path, ident)
        finally:
            watching.release()

    importing.acquire()
    watching.acquire()
    _thread.start_new_thread(watch, ())
    try:
        yield
    finally:
        importing.release()
        watching.acquire(timeout=JOIN_S)


def _report(app_path: str, ident: int) -> None:
    lines = thread_stack(ident).splitlines()
    # importlib's frames come between those of any two modules.
    stack = "\n".join(line for line in lines if not line.lstrip().startswith('File "<frozen '))
    log.warning(
        "slow_import",
        f"{app_path} is still being imported after {SLOW_IMPORT_S:g} s, and no task runs until that ends; put"
        ' code that sends tasks or waits for them under `if __name__ == "__main__":`',
        exception=stack,
    )
