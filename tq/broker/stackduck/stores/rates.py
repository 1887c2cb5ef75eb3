"""The copies of the rate limits in Redis and in PostgreSQL. Async methods raise StoreUnavailable."""

import json
from collections.abc import Mapping

from tq.broker.stackduck.model.rates import Rate, Rates, read_rates
from tq.broker.stackduck.model.stored import QUEUE_PREFIX
from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.optional_tables import OptionalTable, OptionalTables
from tq.broker.stackduck.stores.redis_connection import RedisClient

LIMITS = OptionalTable(
    "tq_limits",
    "id BOOLEAN PRIMARY KEY DEFAULT TRUE CHECK (id), revision BIGINT NOT NULL, rates TEXT NOT NULL",
    "rate limits are lost if Redis loses its data while no broker is running",
)
"""The table of the rate limits. It has at most one row."""
_READ = "SELECT revision, CASE WHEN revision > $1 THEN rates END AS rates FROM tq_limits"
_WRITE = """
INSERT INTO tq_limits (revision, rates) VALUES ($1, $2)
ON CONFLICT (id) DO UPDATE SET revision = excluded.revision, rates = excluded.rates
WHERE tq_limits.revision < excluded.revision
"""


class TableRates:
    def __init__(self, tables: OptionalTables) -> None:
        self._tables = tables

    async def exchange(self, known: Rates) -> Rates:
        """Return the newer of `known` and the stored rates, and store it."""
        rows = await self._tables.fetch(LIMITS, _READ, known.revision)
        revision = rows[0]["revision"] if rows else 0
        if revision > known.revision:
            return read_rates(revision, json.loads(rows[0]["rates"]))
        if revision < known.revision:
            texts = {job_type: rate.text for job_type, rate in known.by_job_type.items()}
            await self._tables.fetch(LIMITS, _WRITE, known.revision, json.dumps(texts))
        return known


class RedisRates:
    def __init__(self, redis: RedisClient) -> None:
        self._redis = redis
        self._replace = redis.client.register_script(redis_scripts.REPLACE_LIMITS)

    async def exchange(self, known: Rates) -> Rates:
        """Return the newer of `known` and the stored rates, and store it."""
        redis = self._redis
        revision = _revision_of(await redis.ask(redis.client.hget(redis_scripts.LIMITS, "revision")))
        if revision > known.revision:
            fields = await redis.ask(redis.client.hgetall(redis_scripts.LIMITS))
            texts = {
                key.decode(errors="replace").removeprefix(QUEUE_PREFIX): text.decode(errors="replace")
                for key, text in fields.items()
            }
            return read_rates(_revision_of(fields.get(b"revision")), texts)
        if revision < known.revision:
            await self.replace(known, unless_above=known.revision)
        return known

    async def replace(self, rates: Rates, *, unless_above: int) -> bool:
        """Store the rates, unless the stored revision is above `unless_above`. Returns whether it did."""
        args = [unless_above, rates.revision]
        fields = [
            part for name, rate in rates.by_job_type.items() for part in (QUEUE_PREFIX + name, rate.text)
        ]
        keys = [redis_scripts.LIMITS, redis_scripts.BUCKETS]
        return bool(await self._redis.ask(self._replace(keys=keys, args=[*args, *fields])))

    async def exhausted(self, rates: Mapping[str, Rate], now_ms: int) -> set[str]:
        """Return the job types that may start nothing now."""
        buckets = await self._redis.ask(self._redis.client.hgetall(redis_scripts.BUCKETS))
        found = set()
        for job_type, rate in rates.items():
            if bucket := buckets.get((QUEUE_PREFIX + job_type).encode()):
                tokens, at_ms = map(float, bucket.split())
                if tokens + (now_ms - at_ms) * rate.starts / rate.period_ms < 1:
                    found.add(job_type)
        return found


def _revision_of(text: bytes | None) -> int:
    return int(text) if text and text.isdigit() else 0
