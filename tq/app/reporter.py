"""Where a running task's progress and extensions go."""

from typing import Protocol

from tq.messages import Delivery


class Reporter(Protocol):
    """Receives progress and deadline extensions from running tasks. Must be thread-safe."""

    def report_progress(self, delivery: Delivery, permille: int, text: str) -> None: ...

    def request_extension(self, delivery: Delivery, ms: int) -> None:
        """Ask the broker to extend the lease.

        The deadline is now `ms` away. The lease must last longer, so that the worker reports a timeout.
        """


class NullReporter:
    """Discards progress and extensions."""

    def report_progress(self, delivery: Delivery, permille: int, text: str) -> None:
        return

    def request_extension(self, delivery: Delivery, ms: int) -> None:
        return
