"""Tracks whether a store is reachable, for the log, health and metrics."""

from collections.abc import Callable

from tq.clock import Clock
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

RETRY_MS = 500
"""Probe interval during an outage, and the retry delay suggested to clients."""


class StoreUnavailable(BrokerUnavailable):
    """A StackDuck store is unreachable."""


class StoreRefused(StoreUnavailable):
    """A StackDuck store rejected this operation but is otherwise available."""


class StoreFull(StoreRefused):
    """Redis has reached its memory limit."""


class StoreInterrupted(StoreUnavailable):
    """The connection to a StackDuck store was lost mid-operation, which may have taken effect."""


def write_error(error: TqError) -> TqError:
    """Report an interrupted write as OutcomeUnknown rather than unavailable."""
    if not isinstance(error, StoreInterrupted):
        return error
    return OutcomeUnknown(f"it may have happened: {error.text}", retry_after_ms=error.retry_after_ms)


class StoreStatus:
    """Availability of Redis or PostgreSQL. The callbacks run on the event loop when it changes."""

    def __init__(self, name: str, clock: Clock) -> None:
        self.name = name
        self._clock = clock
        self.is_up = False
        self.changed_ms = clock.now_ms()
        self.outages = 0
        self.error = "not connected yet"
        self.on_up: list[Callable[[], None]] = []
        self.on_down: list[Callable[[], None]] = []

    @property
    def up_for_ms(self) -> int:
        """Continuous uptime, or 0 while down. Uses the wall clock, so it includes a suspended broker."""
        return self._clock.now_ms() - self.changed_ms if self.is_up else 0

    def mark_up(self) -> None:
        if self.is_up:
            return
        self.is_up, self.changed_ms = True, self._clock.now_ms()
        _log.info("store_back", f"{self.name} is available", store=self.name)
        for callback in self.on_up:
            callback()

    def mark_down(self, error: BaseException, *, was_sent: bool = False) -> StoreUnavailable:
        """Record a failure and return the error to raise. `was_sent` means it may have taken effect."""
        text = str(error).splitlines()[0][:200].rstrip(".") if str(error) else type(error).__name__
        if self.is_up or not self.outages:
            self.is_up, self.changed_ms, self.error = False, self._clock.now_ms(), text
            self.outages += 1
            _log.error("store_away", f"{self.name} is unavailable: {text}", store=self.name)
            for callback in self.on_down:
                callback()
        self.error = text
        return self.unavailable_error(StoreInterrupted) if was_sent else self.unavailable_error()

    def unavailable_error(self, cls: type[StoreUnavailable] = StoreUnavailable) -> StoreUnavailable:
        return cls(f"{self.name} is unavailable: {self.error}; try again", retry_after_ms=RETRY_MS)

    @property
    def problem(self) -> str:
        """A description of the current outage."""
        seconds = (self._clock.now_ms() - self.changed_ms) // 1000
        return f"{self.name} is unavailable, for {seconds} s so far: {self.error}"
