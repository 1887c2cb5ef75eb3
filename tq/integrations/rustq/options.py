"""Job and worker options."""

from dataclasses import dataclass, field

from tq.app.framework import warn_once
from tq.client.task import PriorityLike, priority_number
from tq.errors import BadRequest
from tq.integrations.rustq.backoff import DEFAULT_BACKOFF, DELAY_MS_CAP, BackoffStrategy
from tq.model.parsing import Duration, duration_ms
from tq.model.task import RETRIES_MAX, TIMEOUT_MS_MAX, Priority

DEFAULT_RETRIES = 3
CONCURRENCY_MAX = 10_000
"""The highest concurrency. Memory runs short well before RabbitMQ's prefetch limit of 65,535."""


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """Options of one job. Raises BadRequest for an invalid value.

    Attributes:
        delay: Time before the job may start; at most 49 days, rounded up by at most 1 %.
        attempts: Maximum total attempts. The stricter of this and `max_retries` applies.
        max_retries: Maximum attempts after the first.
        backoff: The delays between attempts.
        priority: 0-255, or "high", "normal" or "low". On RabbitMQ only these three levels differ.
        timeout: Time limit per attempt, or None.
    """

    delay: Duration | None = None
    attempts: int | None = None
    max_retries: int = DEFAULT_RETRIES
    backoff: BackoffStrategy = DEFAULT_BACKOFF
    priority: PriorityLike = Priority.NORMAL
    timeout: Duration | None = None

    delay_ms: int = field(init=False, repr=False)
    retries: int = field(init=False, repr=False)
    priority_number: int = field(init=False, repr=False)
    timeout_ms: int = field(init=False, repr=False)

    def __post_init__(self) -> None:
        retries = _check_int(self.max_retries, "max_retries", 0, RETRIES_MAX)
        if self.attempts is not None:
            retries = min(retries, _check_int(self.attempts, "attempts", 1, RETRIES_MAX + 1) - 1)
            if self.max_retries == DEFAULT_RETRIES < self.attempts - 1:
                warn_once(
                    f"attempts is {self.attempts}, but max_retries is {DEFAULT_RETRIES}, which allows only "
                    f"{DEFAULT_RETRIES + 1}; set max_retries to {self.attempts - 1}"
                )
        if not isinstance(self.backoff, BackoffStrategy):
            raise BadRequest(f"backoff is {self.backoff!r}; use a strategy such as BackoffStrategy.fixed(5)")
        _set(self, "retries", retries)
        _set(self, "delay_ms", _bounded(self.delay, "delay", 0, DELAY_MS_CAP))
        _set(self, "timeout_ms", _bounded(self.timeout, "timeout", 1, TIMEOUT_MS_MAX))
        _set(self, "priority_number", priority_number(self.priority))


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    """Options of one worker. Raises BadRequest for an invalid value.

    Attributes:
        concurrency: Maximum running jobs, and the RabbitMQ prefetch count.
        num_workers: AMQP consumers that share the prefetch. One is enough; the default matches rustq.
        grace: How long running jobs may finish after `close` before they are requeued.
    """

    concurrency: int = 5
    num_workers: int = 3
    grace: Duration = 60

    def __post_init__(self) -> None:
        _check_int(self.concurrency, "concurrency", 1, CONCURRENCY_MAX)
        _check_int(self.num_workers, "num_workers", 1, CONCURRENCY_MAX)
        duration_ms(self.grace, "grace")

    @property
    def shares(self) -> tuple[int, ...]:
        """The prefetch count of each consumer: `concurrency` divided evenly, at least one each."""
        consumers = min(self.num_workers, self.concurrency)
        share, rest = divmod(self.concurrency, consumers)
        return tuple(share + (number < rest) for number in range(consumers))


def _set(options: JobOptions, name: str, value: int) -> None:
    object.__setattr__(options, name, value)  # The dataclass is frozen.


def _check_int(value: object, name: str, low: int, high: int) -> int:
    if type(value) is not int or not low <= value <= high:
        raise BadRequest(f"{name} is {value!r}; it must be an integer from {low} to {high}")
    return value


def _bounded(value: Duration | None, name: str, low_ms: int, high_ms: int) -> int:
    if value is None:
        return 0
    ms = duration_ms(value, name)
    if not low_ms <= ms <= high_ms:
        raise BadRequest(f"{name} is {value!r}; it must be from {low_ms} ms to {high_ms // 86_400_000} days")
    return ms


DEFAULT_OPTIONS = JobOptions()
DEFAULT_WORKER = WorkerOptions()
