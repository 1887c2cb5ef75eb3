"""A model of what a StackDuck server does to its stores, written from its contract."""

import json
import time
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

from tests.system.broker.stackduck.serving import Deployment

DEQUEUE = """
local lock = redis.call('SET', KEYS[3], ARGV[1], 'NX', 'PX', ARGV[4])
if not lock then return nil end
local popped = redis.call('ZPOPMIN', KEYS[1])
redis.call('DEL', KEYS[3])
if #popped == 0 then return nil end
if tonumber(popped[2]) > tonumber(ARGV[2]) then
  redis.call('ZADD', KEYS[1], popped[2], popped[1])
  return nil
end
local job = cjson.decode(popped[1])
redis.call('ZADD', KEYS[2], ARGV[3], job.id .. ':' .. popped[1])
return popped[1]
"""


async def enqueue(deployment: Deployment, job_type: str = "mail", *, priority: int = 2, **fields: Any) -> str:
    """Write the row, queue member and cache entry, and return the job id."""
    job_id = str(uuid4())
    now = datetime.now(UTC)
    job: dict[str, Any] = {
        "id": job_id,
        "job_type": job_type,
        "payload": {"n": 1},
        "status": "Queued",
        "priority": priority,
        "retry_count": 0,
        "max_retries": 2,
        "error_message": None,
        "delay": 1,
        "scheduled_at": None,
        "started_at": None,
        "completed_at": None,
        "created_at": text(now),
        "updated_at": text(now),
    } | fields
    await deployment.sql(
        "INSERT INTO jobs (id, job_type, payload, status, priority, retry_count, max_retries,"
        " delay, scheduled_at)"
        " VALUES ($1, $2, $3, 'Queued', $4, $5, $6, $7, $8)",
        job_id,
        job_type,
        json.dumps(job["payload"]),
        priority,
        job["retry_count"],
        job["max_retries"],
        job["delay"],
        None if job["scheduled_at"] is None else datetime.fromisoformat(job["scheduled_at"]),
    )
    due_s = (
        int(now.timestamp())
        if job["scheduled_at"] is None
        else int(datetime.fromisoformat(job["scheduled_at"]).timestamp())
    )
    member = _dumped(job)
    await deployment.redis.zadd(f"Stackduck:queue:{job_type}", {member: due_s + (3 - priority) * 1000})
    await deployment.redis.set(f"Stackduck:job:{job_id}", member, ex=3600)
    return job_id


async def dequeue(deployment: Deployment, job_type: str = "mail") -> dict[str, Any] | None:
    """One job, by its script."""
    now = int(time.time())
    found = await deployment.redis.eval(
        DEQUEUE,
        3,
        f"Stackduck:queue:{job_type}",
        "Stackduck:running",
        f"lock:dequeue:{job_type}",
        "w",
        now,
        now + 1800,
        1000,
    )
    return None if found is None else read(found)


async def complete(deployment: Deployment, job_id: str) -> None:
    """As CompleteJob does: in this order, and only this."""
    await _end_run(deployment, job_id)
    job = read(await deployment.redis.get(f"Stackduck:job:{job_id}")) | {"status": "completed"}
    await deployment.redis.set(f"Stackduck:job:{job_id}", _dumped(job), ex=3600)
    await deployment.sql("UPDATE jobs SET status = 'completed', completed_at = NOW() WHERE id = $1", job_id)


async def fail(deployment: Deployment, job_id: str) -> None:
    """As FailJob does while there are retries left."""
    job = read(await deployment.redis.get(f"Stackduck:job:{job_id}"))
    due = datetime.now(UTC) + timedelta(seconds=job["delay"] * 2 ** job["retry_count"])
    job |= {"retry_count": job["retry_count"] + 1, "status": "Queued", "started_at": None}
    job |= {"scheduled_at": text(due), "error_message": "boom"}
    await deployment.sql(
        "UPDATE jobs SET status = 'Queued', retry_count = $2, scheduled_at = $3, error_message ="
        " 'boom', started_at = NULL"
        " WHERE id = $1",
        job_id,
        job["retry_count"],
        due,
    )
    await _end_run(deployment, job_id)
    member, score = _dumped(job), int(due.timestamp()) + (3 - job["priority"]) * 1000
    await deployment.redis.zadd(f"Stackduck:queue:{job['job_type']}", {member: score})
    await deployment.redis.set(f"Stackduck:job:{job_id}", member, ex=3600)


async def dead_letter(deployment: Deployment, job_id: str, error: str) -> None:
    """As FailJob does without retries left."""
    job = read(await deployment.redis.get(f"Stackduck:job:{job_id}"))
    await deployment.sql(
        "UPDATE jobs SET status = 'failed', error_message = $2, completed_at = NOW() WHERE id = $1",
        job_id,
        error,
    )
    await _end_run(deployment, job_id)
    letter = {key: job[key] for key in ("delay", "job_type", "max_retries", "payload", "retry_count")}
    letter |= {"failed_at": datetime.now(UTC).isoformat(), "job_id": job_id, "original_created_at": None}
    letter |= {"reason": f"Max retries ({job['max_retries']}) exceeded with error: {error}"}
    key = f"Stackduck:dlq:{job['job_type']}"
    await deployment.redis.lpush(key, _dumped(dict(sorted(letter.items()))))
    await deployment.redis.incr(f"{key}:count")
    await deployment.redis.set(f"Stackduck:job:{job_id}", _dumped(job | {"status": "Failed"}), ex=3600)


async def _end_run(deployment: Deployment, job_id: str) -> None:
    for member in await deployment.redis.zrange("Stackduck:running", 0, -1):
        if member.startswith(job_id.encode()):
            await deployment.redis.zrem("Stackduck:running", member)


def _dumped(job: dict[str, Any]) -> str:
    return json.dumps(job, separators=(",", ":"))


def read(text: bytes) -> dict[str, Any]:
    """As serde reads a job: these four must be there, and everything must be of its type."""
    job: dict[str, Any] = json.loads(text)
    assert isinstance(job["id"], str) and isinstance(job["job_type"], str) and isinstance(job["status"], str)
    assert "payload" in job
    for key in ("priority", "retry_count", "max_retries", "delay"):
        assert job.get(key) is None or type(job[key]) is int
    for key in ("scheduled_at", "started_at", "completed_at", "created_at", "updated_at"):
        assert job.get(key) is None or job[key].endswith("Z") and datetime.fromisoformat(job[key])
    return job


def text(when: datetime) -> str:
    return when.isoformat().replace("+00:00", "Z")


def ago(**fields: int) -> str:
    return text(datetime.now(UTC) - timedelta(**fields))
