"""Prints the warnings about a test's waits on the terminal. pytest shows logs only once a test has ended."""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from tq.client import stalled_waits
from tq.client.sync.client import Client
from tq.errors import TqError
from tq.testing import waits

LOOKUP_S = 5.0
"""How long a warning waits for the error of its task."""


@contextmanager
def printing_waits(descriptor: int, address: Callable[[], str]) -> Iterator[None]:
    """Copy the warnings to a file descriptor. `address` returns that of the test's broker and namespace."""
    handler = _WaitPrinter(descriptor, address)
    loggers = waits.log, stalled_waits.log
    for logger in loggers:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeHandler(handler)


class _WaitPrinter(logging.Handler):
    def __init__(self, descriptor: int, address: Callable[[], str]) -> None:
        super().__init__(logging.WARNING)
        self._descriptor = descriptor
        self._address = address

    def emit(self, record: logging.LogRecord) -> None:
        if task_id := getattr(record, "stalled_task_id", None):
            self._print(f"{record.getMessage()}; {waits.DRAIN_ADVICE}{self._last_error_of(task_id)}")
        elif record.name == waits.log.name:
            self._print(record.getMessage())

    def _print(self, text: str) -> None:
        with suppress(OSError):
            os.write(self._descriptor, f"\ntq_app: {text}\n".encode(errors="backslashreplace"))

    def _last_error_of(self, task_id: str) -> str:
        """Return a task's last error, with a new client, because the one that warns is in the middle of a
        call.
        """
        with suppress(TqError), Client(self._address(), timeout=LOOKUP_S) as client:
            return waits.last_error_of(client.get_task(task_id))
        return ""
