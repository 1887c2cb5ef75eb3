"""What `PostgresRows` says to StackDuck's table, as SQL. The rules stand there."""

from __future__ import annotations

from tq.broker.compat.stackduck import stored

COLUMNS = (
    "id, job_type, payload, status, priority, retry_count, max_retries, error_message, delay, scheduled_at,"
    " started_at, completed_at, created_at, updated_at"
)
INSERT = f"""
INSERT INTO jobs ({COLUMNS})
SELECT u.id, u.job_type, u.payload::jsonb, u.status, u.priority, u.retry_count, u.max_retries, u.error_message, u.delay,
       u.scheduled_at, u.started_at, u.completed_at, COALESCE(u.created_at, NOW()), COALESCE(u.updated_at, NOW())
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::int[], $6::int[], $7::int[], $8::text[], $9::int[],
            $10::timestamptz[], $11::timestamptz[], $12::timestamptz[], $13::timestamptz[], $14::timestamptz[])
  AS u({COLUMNS})
ON CONFLICT (id) DO NOTHING RETURNING id
"""
INSERT_ONE = f"""
INSERT INTO jobs ({COLUMNS})
VALUES ($1, $2, $3::text::jsonb, $4, $5, $6, $7, $8, $9, $10, $11, $12, COALESCE($13, NOW()), COALESCE($14, NOW()))
ON CONFLICT (id) DO NOTHING RETURNING id
"""
"""The same for one: it takes two thirds of the time, and jobs mostly come one by one."""
ENDED = "('" + "', '".join(stored.ENDED) + "')"
_UPDATE = """
UPDATE jobs SET status = CASE WHEN {runs_again} THEN jobs.status ELSE u.status END,
       retry_count = u.retry_count, max_retries = u.max_retries,
       error_message = u.error_message, scheduled_at = u.scheduled_at, completed_at = u.completed_at,
       started_at = CASE WHEN {runs_again} THEN jobs.started_at
                         WHEN u.completed_at IS NULL THEN u.started_at ELSE COALESCE(jobs.started_at, u.started_at) END
FROM unnest($1::uuid[], $2::text[], $3::int[], $4::int[], $5::text[], $6::timestamptz[], $7::timestamptz[],
            $8::timestamptz[], $9::timestamptz[], $10::bool[])
  AS u(id, status, retry_count, max_retries, error_message, scheduled_at, started_at, completed_at, updated_at, revives)
WHERE jobs.id = u.id
"""
CHANGE = f"""{_UPDATE.format(runs_again="FALSE")}
  AND (lower(jobs.status) IN {ENDED}) = u.revives
  AND (u.revives OR u.status = 'completed' OR u.retry_count >= COALESCE(jobs.retry_count, 0))
RETURNING jobs.id
"""
"""A retry may have been counted for somebody who had lost the lease: what is done is done all the same."""
_REVIVED_SINCE = """COALESCE(jobs.retry_count, 0) = 0 AND jobs.scheduled_at > u.completed_at
      AND jobs.scheduled_at IS DISTINCT FROM u.scheduled_at"""
"""As `revived` leaves a job. One that ended before its time, being cancelled, has the time that it had."""
_RUNS_AGAIN = "lower(u.status) = 'queued' AND jobs.status = 'running' AND jobs.started_at > u.updated_at"
"""It was handed out after this end. The retries do not tell: a mark counts none, nor does a job that is handed back."""
WRITE_DOWN = f"""{_UPDATE.format(runs_again=_RUNS_AGAIN)}
  AND CASE WHEN lower(u.status) IN {ENDED}
      THEN lower(jobs.status) NOT IN ('completed', lower(u.status)) AND ({_REVIVED_SINCE}) IS NOT TRUE
      ELSE lower(jobs.status) NOT IN {ENDED} AND u.retry_count >= COALESCE(jobs.retry_count, 0) END
RETURNING jobs.id
"""
"""An end that was acknowledged while PostgreSQL was away: whoever ended the job otherwise meanwhile was not told so. Another broker
may have written it down before, and an operator brought the job back."""
MARK = f"""
UPDATE jobs SET status = 'running', started_at = $2
WHERE id = ANY($1::uuid[]) AND lower(status) NOT IN {ENDED} AND (lower(status) = 'queued' OR NOT $3)
RETURNING id
"""
MARK_UNLOCKED = MARK.replace(
    "ANY($1::uuid[])",
    "ANY(ARRAY(SELECT id FROM jobs WHERE id = ANY($1::uuid[]) FOR NO KEY UPDATE SKIP LOCKED))",
)
"""The second try only: most locks are a broker's own, and over in a moment."""
OVER = f"""
SELECT jobs.id FROM unnest($1::uuid[], $2::int[]) AS run(id, retries) JOIN jobs USING (id)
WHERE lower(jobs.status) IN {ENDED} OR jobs.retry_count > run.retries
"""
RESULT = (
    "INSERT INTO tq_results SELECT * FROM unnest($1::uuid[], $2::bytea[]) ON CONFLICT (job_id) DO NOTHING"
)
RESULT_WITHOUT_ROW = """
INSERT INTO tq_results SELECT * FROM unnest($1::uuid[], $2::bytea[]) AS given(id, result)
WHERE NOT EXISTS (SELECT FROM jobs WHERE jobs.id = given.id) ON CONFLICT (job_id) DO NOTHING
"""
