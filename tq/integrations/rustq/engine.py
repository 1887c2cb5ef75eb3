"""The interface behind `Queue` and `Worker`, implemented for RabbitMQ, for a tq broker and by plugins."""

import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from tq.errors import Unsupported
from tq.integrations.rustq.handlers import Handlers
from tq.integrations.rustq.job import Job, JobStatus
from tq.integrations.rustq.options import JobOptions, WorkerOptions
from tq.integrations.rustq.storage import JobStorage


class NewJob(NamedTuple):
    """A job to add. `job_id` is a client-generated UUID, which makes adding idempotent."""

    job_id: str
    job_type: str
    payload: bytes
    options: JobOptions


class RepeatableJob(NewJob):
    """A job whose id the application chose, and may add again."""


@dataclass(frozen=True)
class EngineOptions:
    """The arguments of a Queue. If `storage` is None, `redis_url` selects the store."""

    name: str
    redis_url: str = field(repr=False)
    amqp_url: str = field(repr=False)
    storage: JobStorage | None
    api_key: str | None = field(repr=False)
    tls: ssl.SSLContext | None
    timeout_s: float


@dataclass(slots=True)
class WorkerMetrics:
    """A worker's metrics: three gauges, then counters since its creation.

    `set_aside` counts dead-lettered jobs, `handed_back` requeued ones, and `duplicates` messages acknowledged
    without running because their job was running or finished. `reconnects` counts channels opened after the
    first.
    """

    active_tasks: int = 0
    available_slots: int = 0
    max_concurrency: int = 0
    completed: int = 0
    retried: int = 0
    set_aside: int = 0
    handed_back: int = 0
    duplicates: int = 0
    reconnects: int = 0


class WorkerEngine(Protocol):
    """Runs one worker's jobs."""

    async def run(self) -> None:
        """Process jobs until `stop`, then drain. Cancellation requeues running jobs immediately.

        Raises BadRequest for a permanent failure.
        """
        ...

    def stop(self) -> None:
        """Stop taking jobs. `run` returns when running jobs finish or the grace period ends."""
        ...

    def metrics(self) -> WorkerMetrics:
        """The current metrics."""
        ...


class Engine(Protocol):
    """The backend of one queue."""

    @property
    def storage(self) -> JobStorage:
        """The job store. Raises Unsupported if the engine has no separate one."""
        ...

    async def add(self, jobs: Sequence[NewJob]) -> None:
        """Return once every job is durable. See `AsyncQueue.add` for the errors."""
        ...

    async def get_job(self, job_id: str) -> Job | None: ...

    async def get_job_status(self, job_id: str) -> JobStatus | None: ...

    async def get_result(self, job_id: str) -> bytes | None:
        """Return a completed job's `Outcome.result`, or None. Optional."""
        raise Unsupported(f"the engine {type(self).__name__} keeps no results; it has no `get_result`")

    def worker(self, handlers: Handlers, options: WorkerOptions) -> WorkerEngine: ...

    async def close(self) -> None: ...


async def result_of(engine: Engine, job_id: str) -> bytes | None:
    """Call `get_result`, which a plugin may lack if it does not inherit from `Engine`."""
    if hasattr(engine, "get_result"):
        return await engine.get_result(job_id)
    return await Engine.get_result(engine, job_id)
