"""A snapshot of a worker's counters."""

from typing import NamedTuple


class WorkerCounts(NamedTuple):
    """A worker's current state and totals.

    abandoned: handlers that failed to stop and still hold a thread or an event loop.
    unsettled: results that the broker has not acknowledged.
    connected: 1 while registered.
    returned: prefetched tasks given back to the broker unstarted.

    `completed` to `requeued` count attempts by outcome. `periodic_errors` counts failed cron submissions.
    """

    slots: int
    running: int
    abandoned: int
    settled: int
    lost: int
    unsettled: int
    reconnects: int
    connected: int
    completed: int
    retried: int
    dead_lettered: int
    requeued: int
    periodic_errors: int
    prefetch_limit: int = 0
    returned: int = 0
