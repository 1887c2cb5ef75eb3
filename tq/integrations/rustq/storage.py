"""The job store interface. Redis is built in; other drivers are loaded by `plugins`.

Per-job operations take batches. A driver raises BrokerUnavailable if the store is unreachable, in which case
the operation may or may not have been applied. A problem with a single job is reported in its verdict
instead.
"""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

from tq.errors import Unsupported
from tq.integrations.rustq.job import Job, JobStatus

LEASE_MS = 15_000
"""Duration of a worker's lease on a job, which is renewed while the job runs."""
RENEW_SECONDS = 5.0
HOLD_MS = 15_000
"""How long a job counts as prefetched after its worker last reported it."""
CRASHES_MAX = 3
"""How many workers may die while running a job before it is dead-lettered."""


class Entry(NamedTuple):
    """A new job and its document. `watch_ms` is the time within which it should start, or 0."""

    job: Job
    document: bytes
    watch_ms: int = 0


class Claim(NamedTuple):
    """A worker's request to run a delivered job.

    `document` is stored if the job is unknown. `is_redelivered` means that an earlier delivery was not
    acknowledged. `queue` is the queue that the worker serves.
    """

    job: Job
    document: bytes
    is_redelivered: bool
    queue: str = ""


class Verdict(IntEnum):
    """What to do with a claimed job."""

    RUN = 0
    """The job is now Processing and leased to the caller."""
    ENDED = 1
    """A duplicate message: the job is finished or cancelled."""
    STALE = 2
    """A duplicate message: a later attempt has been published."""
    BUSY = 3
    """Another worker holds the lease."""
    POISONED = 4
    """CRASHES_MAX workers died while running the job."""
    BROKEN = 5
    """The job's keys hold invalid data."""


class End(NamedTuple):
    """The outcome of an attempt.

    Attributes:
        status: COMPLETED, FAILED, or PENDING if the job will run again.
        document: Replaces the stored document unless empty.
        next_retry: The retry count of the message published for the next attempt, or -1.
        queue, watch_ms: Where and within what time that message should arrive; see `take_overdue`.
    """

    job_id: str
    status: JobStatus
    document: bytes = b""
    next_retry: int = -1
    queue: str = ""
    watch_ms: int = 0


class Trace(NamedTuple):
    """What tq knows about a job's message.

    Attributes:
        queue, retry_count, published_ms: The attempt that tq last stored or published, if any.
        is_confirmed: Whether `note_published` has reported that attempt.
        is_held: Whether the job is leased, or was recently passed to `hold_jobs`.
    """

    queue: str = ""
    retry_count: int = -1
    published_ms: int = 0
    is_confirmed: bool = False
    is_held: bool = False


class JobStorage(Protocol):
    """Documents and statuses of jobs."""

    async def store_jobs(self, entries: Sequence[Entry], queue: str) -> Sequence[JobStatus | None]:
        """Store jobs as Pending. Idempotent: an existing job is unchanged.

        Returns each job's previous status, or None if it is new. An empty result means that all are new.
        Raises OutcomeUnknown if they may have been stored, in which case workers may still run them.
        """
        ...

    async def get_job(self, job_id: str) -> Job | None:
        """Return the job, or None. Raises BadJob if its document is invalid."""
        ...

    async def get_job_status(self, job_id: str) -> JobStatus | None:
        """Return the authoritative status, or None if the job does not exist."""
        ...

    async def begin_jobs(self, claims: Sequence[Claim], worker_id: str) -> Sequence[Verdict]:
        """Decide the claims in order, atomically with respect to other workers."""
        ...

    async def renew_leases(self, job_ids: Sequence[str], worker_id: str) -> None:
        """Extend the worker's leases on these jobs."""
        ...

    async def end_jobs(self, ends: Sequence[End], worker_id: str) -> Sequence[bool]:
        """Record outcomes and release the leases.

        Returns False for a job left unchanged because it was already Completed or Cancelled.
        """
        ...

    async def store_results(self, results: Mapping[str, bytes]) -> None:
        """Keep handlers' results, by job id, for a limited time. Called before their jobs are Completed.

        A job that is already Completed keeps its result. Optional, together with `get_results`.
        """
        return

    async def get_results(self, job_ids: Sequence[str]) -> Sequence[bytes | None]:
        """Return the stored result or None for each id, in order."""
        raise Unsupported(f"the job store {type(self).__name__} keeps no results; it has no `get_results`")

    async def forget_jobs(self, job_ids: Sequence[str]) -> None:
        """Delete jobs that were stored but could not be published."""
        ...

    async def take_overdue(self, queue: str, again_ms: int, limit: int) -> Sequence[str]:
        """Return jobs that should have started and are not running. Each is reported again after `again_ms`.

        Only delayed jobs are tracked: RabbitMQ forwards them between queues without confirmation, so a crash
        can lose one. Times use the store's clock.
        """
        ...

    async def forget_overdue(self, queue: str, job_ids: Sequence[str]) -> None:
        """Stop reporting republished jobs, unless they were delayed again since `take_overdue`.

        Optional. Without it, the jobs are reported and checked again.
        """
        return

    async def get_traces(self, job_ids: Sequence[str]) -> Mapping[str, Trace]:
        """Return the traces by job id. `store_jobs`, `note_published` and a retry in `end_jobs` write them.

        Optional, together with `hold_jobs` and `note_published`. Without them, recovery knows only the queue
        that a document names, and only the jobs that its own worker holds.
        """
        return {}

    async def hold_jobs(self, job_ids: Sequence[str]) -> Sequence[str]:
        """Record for HOLD_MS that a worker has these jobs. Returns those that were not held before."""
        return job_ids

    async def note_published(self, queue: str, retry_counts: Mapping[str, int]) -> None:
        """Record that RabbitMQ has confirmed the messages of these attempts, given by job id."""
        return

    async def note_served(self, queue: str) -> None:
        """Record that a tq worker has declared its queues and that any recovery is complete."""
        return

    async def take_lost(
        self, queue: str, lease_ms: int, job_types: Collection[str] | None = None
    ) -> Collection[str] | None:
        """Take or renew the lease on recovering a lost queue, and return the job types to recover.

        `job_types` selects among jobs that do not name their queue; if empty, the recorded types are kept. A
        worker calls this before redeclaring the queue and then within every `lease_ms`, until `note_served`.
        With None, it takes over an expired lease, or gets None if there is none.

        Optional. Without it, jobs stay Pending if a worker dies during recovery.
        """
        return job_types

    def ids(self, status: JobStatus) -> AsyncIterator[Sequence[str]]:
        """Yield batches of the ids in a status, each at least once. Concurrent changes may be missed."""
        ...

    async def get_documents(self, job_ids: Sequence[str]) -> Sequence[tuple[bytes | None, JobStatus | None]]:
        """Return the raw document and status for each id, in order."""
        ...

    async def get_job_types(self) -> set[str]:
        """Every type that was ever stored."""
        ...

    async def get_job_count_by_status(self, status: JobStatus) -> int: ...

    async def health_check(self) -> Sequence[str]:
        """Return warnings about the store. Raises BrokerUnavailable if it is unreachable."""
        ...

    async def close(self) -> None: ...


class _WithDefaults:
    def __init__(self, storage: JobStorage) -> None:
        self._storage = storage

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name, None) or partial(getattr(JobStorage, name), self._storage)


def with_defaults(storage: JobStorage) -> JobStorage:
    """Supply the optional methods that a driver lacks if it does not inherit from `JobStorage`."""
    return cast(JobStorage, _WithDefaults(storage))
