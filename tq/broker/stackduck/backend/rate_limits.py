"""Sets, lists and restores the rate limits of job types.

- Redis enforces them in the script that leases jobs, with one token bucket per type for all brokers.
- Changes are serialized in Redis, and then saved in PostgreSQL.
- A job of a limited type starts only from Redis. While that is down or refuses it, the job waits.
"""

from collections.abc import Iterable
from contextlib import suppress

from tq.broker.machine.handlers.flow import OVERRIDES_MAX
from tq.broker.stackduck.model.names import job_type_of, task_type_of
from tq.broker.stackduck.model.rates import Rate, Rates
from tq.broker.stackduck.stores.availability import RETRY_MS, StoreRefused, StoreUnavailable
from tq.broker.stackduck.stores.optional_tables import OptionalTables
from tq.broker.stackduck.stores.postgres import PostgresRows
from tq.broker.stackduck.stores.rates import TableRates
from tq.broker.stackduck.stores.redis_queue import RedisQueue
from tq.clock import Clock
from tq.errors import BadRequest, OutcomeUnknown, Unsupported
from tq.messages import LimitKey, LimitOverride, Limits, LimitSet, ListLimits, SetLimit

SET_ATTEMPTS_MAX = 100
"""The attempts to set a rate. One fails only if a concurrent change has succeeded."""
_COUNTS = """
SELECT job_type, count(*) FILTER (WHERE lower(status) = 'running') AS running,
  count(*) FILTER (WHERE lower(status) = 'queued' AND COALESCE(scheduled_at, created_at) <= NOW()) AS waiting
FROM jobs WHERE status IN ('queued', 'Queued', 'QUEUED', 'running', 'Running') AND job_type = ANY($1::text[])
GROUP BY 1
"""


class RateLimits:
    """Keeps the rate limits of job types in step between this broker and the stores.

    `known` is the newest revision that this broker has seen. Async methods raise TqError.
    """

    def __init__(
        self, redis: RedisQueue | None, rows: PostgresRows, tables: OptionalTables, clock: Clock
    ) -> None:
        self._redis = redis
        self._rows = rows
        self._table = TableRates(tables)
        self._clock = clock
        self._outages_at_read: tuple[int, int] | None = None
        self.known = Rates()

    def unlimited(self, job_types: Iterable[str]) -> tuple[str, ...]:
        return tuple(each for each in job_types if each not in self.known.by_job_type)

    # ------------------------------------------------------------ keeping the copies equal

    async def sync_redis(self) -> None:
        if self._redis is not None:
            self._learn(await self._redis.rates.exchange(self.known))

    async def sync_table(self) -> None:
        if self._redis is not None:
            self._learn(await self._table.exchange(self.known))

    async def catch_up(self) -> None:
        """Read the table once after startup and after each outage, so that no job starts on old limits."""
        if self._redis is None or not self._rows.store.is_up:
            return
        outages = self._redis.store.outages, self._rows.store.outages
        if outages != self._outages_at_read:
            self._outages_at_read = outages
            with suppress(StoreUnavailable):
                await self.sync_table()

    def _learn(self, rates: Rates) -> None:
        if rates.revision > self.known.revision:
            self.known = rates

    # ------------------------------------------------------------ requests

    async def set(self, request: SetLimit) -> LimitSet:
        if error := request.find_error():
            raise error
        redis = self._need_redis()
        if request.concurrency or (any(request.values.values()) and request.scope != "type"):
            raise Unsupported(
                "StackDuck's stores limit only the rate of a job type, as in --type T --rate 10/s;"
                " concurrency limits, and limits of a queue or a name, need the native backend"
            )
        rate = None
        if request.scope == "type":
            await self.sync_table()
            rate = await self._change(redis, job_type_of(request.name), request)
            try:
                await self.sync_table()
            except StoreUnavailable as cause:
                text = f"the change applies, but PostgreSQL may not have it yet: {cause.text}"
                raise OutcomeUnknown(text, retry_after_ms=RETRY_MS) from cause
        return LimitSet(LimitOverride(request.scope, request.name, 0, *(rate or Rate(0, 0, 0))))

    async def _change(self, redis: RedisQueue, job_type: str, request: SetLimit) -> Rate | None:
        for _ in range(SET_ATTEMPTS_MAX):
            await self.sync_redis()
            before = self.known
            rate = _merged(before.by_job_type.get(job_type), request)
            if before.by_job_type.get(job_type) == rate:
                return rate
            after = before.changed(job_type, rate, self._clock.now_ms() * 1000)
            if len(after.by_job_type) > OVERRIDES_MAX:
                raise BadRequest(f"{OVERRIDES_MAX} overrides are set, which is the limit; clear one first")
            if await redis.rates.replace(after, unless_above=before.revision):
                self._learn(after)
                return rate
        raise StoreRefused("too many limits are being changed at once; try again", retry_after_ms=RETRY_MS)

    async def list(self, request: ListLimits) -> Limits:
        redis = self._need_redis()
        await self.sync_table()
        exhausted = None
        with suppress(StoreUnavailable):
            await self.sync_redis()
            exhausted = await redis.rates.exhausted(self.known.by_job_type, self._clock.now_ms())
        rates = sorted(self.known.by_job_type.items())
        names = [job_type for job_type, _ in rates if "\0" not in job_type]  # no row can have such a type
        counts = {row[0]: (row[1], row[2]) for row in await self._rows.fetch(_COUNTS, names)}
        keys = []
        for job_type, rate in rates:
            running, waiting = counts.get(job_type, (0, 0))
            is_holding = exhausted is None or job_type in exhausted
            keys.append(LimitKey("type", task_type_of(job_type), "", 0, *rate, running, waiting, is_holding))
        keys = [key for key in keys if request.text.casefold() in key.name.casefold()]
        keys.sort(key=lambda key: (-key.waiting, -key.running))
        overrides = tuple(LimitOverride("type", task_type_of(job_type), 0, *rate) for job_type, rate in rates)
        return Limits(tuple(keys[: request.limit]), overrides, len(keys))

    def _need_redis(self) -> RedisQueue:
        if self._redis is None:
            raise Unsupported(
                "rate limits on StackDuck's stores need Redis; set REDIS_URL, or use the native backend"
            )
        return self._redis


def _merged(old: Rate | None, request: SetLimit) -> Rate | None:
    """Change only the values that the request names. Raises BadRequest for a burst without a rate."""
    new = request.values
    starts, period_ms, burst = old or Rate(0, 0, 1)
    if "rate" in new:
        starts, period_ms = new["rate"], request.rate_period_ms
    if not starts and new.get("burst"):
        raise BadRequest("burst: this job type has no rate; set one too")
    return Rate(starts, period_ms, new.get("burst", burst) or 1) if starts else None
