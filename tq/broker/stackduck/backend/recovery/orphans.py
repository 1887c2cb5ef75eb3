"""Rows that wait, or run, and that Redis does not know: an enqueue or an end went wrong, or Redis has lost its data.

Rules of the file:
- One is put back when it was found twice in a row.
- So many rows are looked at at a time, oldest first. The next look begins behind them when nothing was amiss: jobs that are due in a
  year must not hide those behind them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from tq.broker.stackduck.backend.context import Parts
from tq.broker.stackduck.backend.submit import Intake
from tq.broker.stackduck.model.stored import QUEUED, BadJob, read_job
from tq.broker.stackduck.stores.postgres import OLDEST
from tq.broker.stackduck.stores.redis_queue import RedisQueue, id_of
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")

ROWS_MAX = 10_000
_WAITING = """lower(status) IN ('queued', 'running') AND updated_at < $1"""
_LOOK = f"""
SELECT id, job_type, created_at FROM jobs
WHERE {_WAITING} AND job_type <> ALL($2::text[]) AND (created_at, id) > ($3::timestamptz, $4::uuid)
ORDER BY created_at, id LIMIT $5
"""


class Orphans:
    def __init__(self, parts: Parts, intake: Intake) -> None:
        self._parts = parts
        self._intake = intake
        self._after = OLDEST
        self.suspects: Collection[bytes] = ()
        """Found once."""
        self._has_found = False
        """In this walk through the rows. As long as there is more to find the next look need not wait."""

    @property
    def is_urgent(self) -> bool:
        return bool(self.suspects) or self._has_found

    async def look(self, *, but: Sequence[str]) -> int:
        """Put back those that are found again; how many. but: types that are left out. Raises StoreAway."""
        parts = self._parts
        before_us = (parts.clock.now_ms() - parts.pace.orphan_ms) * 1000
        rows = await parts.rows.fetch(_LOOK, before_us, but, *self._after, ROWS_MAX)
        lost = await self._lost({row["id"]: row["job_type"] for row in rows})
        again = [job_id for job_id in lost if job_id in self.suspects]
        self.suspects = set(lost)
        if lost:
            self._has_found = True
        elif len(rows) < ROWS_MAX:
            self._after, self._has_found = OLDEST, False
        else:
            self._after = (rows[-1]["created_at"], rows[-1]["id"])
        count = 0
        async for job in parts.rows.each(f"WHERE {_WAITING} AND id = ANY($2::uuid[])", before_us, again):
            self._intake.put([job._replace(status=QUEUED, started_us=None)])
            count += 1
        if count:
            parts.tally.requeued += count
            _log.warning("rows_requeued", f"{count} jobs were in no queue", count=count)
        return count

    async def _lost(self, types: dict[bytes, str]) -> list[bytes]:
        """Those in neither queue nor running set nor memory. One whose end is still to be written down is none."""
        if not types:
            return []
        known = await known_to_redis(self._parts.redis, sorted(set(types.values())))
        held = self._parts.sessions.held
        lost = [job_id for job_id in types if job_id not in known and job_id not in held]
        owed = await self._parts.redis.owed.among(lost)
        return [job_id for job_id in lost if job_id not in owed]


async def known_to_redis(redis: RedisQueue, job_types: Sequence[str]) -> set[bytes]:
    """Ids of everything in these queues and in the running set."""
    known: set[bytes] = set()
    async for member, _ in redis.running():
        known.add(id_of(member[:36]))
    for job_type in job_types:
        async for member in redis.members(job_type):
            known.add(id_of(member[7:43]) if member.startswith(b'{"id":"') else _id_in(member))
    return known


def _id_in(member: bytes) -> bytes:
    """For one whose keys are in another order. Empty for what is no job."""
    try:
        return read_job(member.decode()).job_id
    except (BadJob, UnicodeDecodeError):
        return b""
