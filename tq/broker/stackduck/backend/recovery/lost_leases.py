"""Restores leases that Redis lacks, because they began during an outage or Redis lost its data."""

from collections.abc import Iterable
from contextlib import suppress

from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.sessions import LeasedJob
from tq.broker.stackduck.model.stored import write_job
from tq.broker.stackduck.stores.availability import StoreUnavailable
from tq.broker.stackduck.stores.redis_queue import Lease, member_of


async def restore_leases(context: BackendContext, held: Iterable[LeasedJob]) -> None:
    """Write these leases to Redis, except those that PostgreSQL shows as over. Raises StoreUnavailable.

    If PostgreSQL is down, all are written: a stale lease is released later, but a missing one runs the job
    twice. If another broker has requeued the job, the restored lease makes that entry a duplicate.
    """
    runs = {each.job.job_id: each for each in held}
    over: set[bytes] = set()
    if runs:
        with suppress(StoreUnavailable):
            over = await context.rows.over([(job_id, each.job.retries) for job_id, each in runs.items()])
    found = []
    for job_id, each in runs.items():
        if job_id not in over and not each.settling and context.sessions.held.get(job_id) is each:
            each.member = each.member or member_of(job_id, write_job(each.job).encode())
            found.append((Lease(job_id, each.token, each.deadline_ms, context.queue.broker), each.member))
    await context.queue.hold(found, are_new=True)
