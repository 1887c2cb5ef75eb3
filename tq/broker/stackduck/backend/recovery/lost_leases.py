"""Runs that Redis does not know of: they began while it was away, or it has lost its data since."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from tq.broker.stackduck.backend.context import Parts
from tq.broker.stackduck.backend.sessions import Held
from tq.broker.stackduck.model.stored import write_job
from tq.broker.stackduck.stores.availability import StoreAway
from tq.broker.stackduck.stores.redis_queue import Lease, member_of


async def hold_again(parts: Parts, held: Iterable[Held]) -> None:
    """Tell Redis of these, but for those that the record says are over. Raises StoreAway.

    With PostgreSQL away, too, all are told: one that was over is found out later and let go, and one that nobody knew of would run a
    second time. So would one that another broker has put back meanwhile: its place in the queue counts as a duplicate now.
    """
    runs = {each.job.job_id: each for each in held}
    over: set[bytes] = set()
    if runs:
        with suppress(StoreAway):
            over = await parts.rows.over([(job_id, each.job.retries) for job_id, each in runs.items()])
    found = []
    for job_id, each in runs.items():
        if job_id not in over and not each.settling and parts.sessions.held.get(job_id) is each:
            each.member = each.member or member_of(job_id, write_job(each.job).encode())
            found.append((Lease(job_id, each.token, each.deadline_ms, parts.redis.broker), each.member))
    await parts.redis.hold(found, are_new=True)
