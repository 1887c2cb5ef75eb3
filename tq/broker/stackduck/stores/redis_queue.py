"""StackDuck's queues, running set, caches and dead letters in Redis, plus tq's leases.

Methods raise StoreUnavailable if Redis is unreachable, refuses or times out; the operation may then have
taken effect. Nothing is retried automatically.
"""

import json
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

from redis.exceptions import RedisError

from tq.broker.stackduck.model.rates import Rates
from tq.broker.stackduck.model.stored import (
    CACHE_PREFIX,
    DLQ_PREFIX,
    QUEUE_PREFIX,
    RUNNING_KEY,
    RUNNING_S,
    StoredJob,
    running_member,
    score_of,
    write_job,
)
from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.availability import StoreFull, StoreStatus
from tq.broker.stackduck.stores.batching import PAGE, PAGE_BYTES, batches, weight
from tq.broker.stackduck.stores.pending_writes import PendingWrites
from tq.broker.stackduck.stores.rates import RedisRates
from tq.broker.stackduck.stores.redis_cleanup import RedisCleanup
from tq.broker.stackduck.stores.redis_connection import (
    UNAVAILABLE_ERRORS,
    Argument,
    OnSent,
    RedisClient,
    Script,
)
from tq.model.ids import to_text

PUSH, TAKE, FINISH, HOLD, RELEASE, CACHE_RUNNING, RESCORE, DROP, REMOVE_STALE = (
    Script(text)
    for text in (
        redis_scripts.PUSH,
        redis_scripts.TAKE,
        redis_scripts.FINISH,
        redis_scripts.HOLD,
        redis_scripts.RELEASE,
        redis_scripts.CACHE_RUNNING,
        redis_scripts.RESCORE,
        redis_scripts.DROP,
        redis_scripts.REMOVE_STALE,
    )
)


TAKE_BYTES = 1024 * 1024
"""The most bytes of jobs that are leased at once, which bounds JSON parsing on the event loop."""


class Lease(NamedTuple):
    """An entry of the lease hash."""

    job_id: bytes
    token: int
    deadline_ms: int
    broker: str

    @property
    def text(self) -> str:
        return f"{self.token}:{self.deadline_ms}:{self.broker}"


class Taken(NamedTuple):
    """A leased job: its token, its number of lost workers, and its JSON as it was queued."""

    token: int
    lost: int
    queued: bytes


class Dequeued(NamedTuple):
    """The result of `take`.

    moved: jobs that left their queue, including those set aside.
    has_more: more may be due.
    wait_ms: if not 0, a rate limit holds back one of the types for this long.
    """

    moved: int
    has_more: bool
    taken: list[Taken]
    wait_ms: int = 0


class Keys(NamedTuple):
    """The job types whose Redis key has the expected type, and the actual Redis type for the others."""

    fit: list[str]
    misused: dict[str, str]


class Finish(NamedTuple):
    """The Redis update that ends an attempt.

    token: 0 matches any lease.
    member: its entry in the running set, if any.
    letter: an entry for the dead-letter list.
    lost: 1 increments the lost-worker count and -1 resets it.
    is_new: the job was dispatched without Redis.
    is_pending_write: PostgreSQL is down, so also keep the job and its result for it.
    """

    job: StoredJob
    token: int
    member: bytes
    requeues: bool
    letter: str = ""
    lost: int = 0
    is_new: bool = False
    is_pending_write: bool = False
    result: bytes = b""


class RedisQueue:
    def __init__(self, url: str, store: StoreStatus, *, broker: str, alive_ms: int) -> None:
        """Prepare to connect. `broker` identifies this process among the brokers that share the stores."""
        self.store = store
        self.broker = broker
        self.is_full = False
        """Whether the last push hit Redis's memory limit."""
        self._alive_ms = alive_ms
        self._redis = redis = RedisClient(url, store)
        self.pending_writes = PendingWrites(redis)
        self.cleanup = RedisCleanup(redis)
        self.rates = RedisRates(redis)
        self._read_page = redis.client.register_script(redis_scripts.READ_PAGE)
        self._members = redis.client.register_script(redis_scripts.MEMBERS)
        # Separate connections, so that submits, leases and settles do not wait for each other.
        self._push_connection, self._take_connection, self._finish_connection, self._other_connection = (
            connections
        ) = tuple(redis.script_connection() for _ in range(4))
        store.on_down += [script_connection.renew for script_connection in connections]

    async def probe(self) -> None:
        """Probe Redis and renew this broker's liveness key."""
        keys = (redis_scripts.ALIVE_PREFIX + self.broker, RUNNING_KEY, QUEUE_PREFIX, CACHE_PREFIX, DLQ_PREFIX)
        command = self._redis.client.eval(redis_scripts.HEARTBEAT, len(keys), *keys, self._alive_ms)
        await self._redis.ask(command, is_probe=True)
        self.store.mark_up()

    async def reach(self) -> None:
        """Probe Redis without writing."""
        await self._redis.ask(self._redis.client.exists(RUNNING_KEY), is_probe=True)
        self.store.mark_up()

    async def close(self, *, leaves_leases: bool = False) -> None:
        """Disconnect.

        With `leaves_leases`, let the liveness key expire, so that workers can resume their leases.
        """
        if not leaves_leases:
            with suppress(*UNAVAILABLE_ERRORS, RedisError):
                await self._redis.client.delete(redis_scripts.ALIVE_PREFIX + self.broker)
        for script_connection in (
            self._push_connection,
            self._take_connection,
            self._finish_connection,
            self._other_connection,
        ):
            await script_connection.close()
        await self._redis.client.aclose()

    # ------------------------------------------------------------ jobs in and out

    async def push(
        self, jobs: Sequence[StoredJob], *, now_us: int, only_unknown: bool = False, on_sent: OnSent = None
    ) -> int:
        """Enqueue and cache jobs, and return the count. `only_unknown` skips cached ones."""
        keys: list[str] = []
        args: list[Argument] = ["1" if only_unknown else "0", redis_scripts.CHANNEL]
        for job in jobs:
            text = write_job(job)
            keys += (QUEUE_PREFIX + job.job_type, cache_key(job.job_id))
            args += (text, repr(score_of(job, now_us)), text, job.cache_s)
        try:
            count = int(await self._redis.run(self._push_connection, PUSH, keys, args, on_sent))
        except StoreFull:
            self.is_full = True
            raise
        self.is_full = False
        return count

    async def take(
        self,
        job_types: Sequence[str],
        limit: int,
        *,
        now_ms: int,
        deadline_ms: int,
        now_text: str,
        rates: Rates,
    ) -> Dequeued:
        """Lease up to `limit` due jobs by priority, or fewer if they are large.

        `rates` apply unless Redis has these or newer ones.
        """
        keys = [
            RUNNING_KEY,
            redis_scripts.LEASES,
            redis_scripts.TOKEN,
            redis_scripts.ASIDE,
            redis_scripts.LOST,
            redis_scripts.LIMITS,
            redis_scripts.BUCKETS,
        ]
        # Two task types can name one job type, which would then spend its tokens twice.
        keys += [QUEUE_PREFIX + job_type for job_type in dict.fromkeys(job_types)]
        now_s = now_ms // 1000
        args: list[Argument] = [
            now_s,
            now_s + RUNNING_S,
            now_ms * 1000,
            deadline_ms,
            self.broker,
            limit,
            now_text,
            TAKE_BYTES,
            rates.revision,
        ]
        for job_type in rates.by_job_type.keys() & job_types:
            args += (QUEUE_PREFIX + job_type, rates.by_job_type[job_type].text)
        found = await self._redis.run(self._take_connection, TAKE, keys, args)
        taken = [Taken(int(found[n]), int(found[n + 1]), found[n + 2]) for n in range(3, len(found), 3)]
        return Dequeued(int(found[0]), bool(found[1]), taken, int(found[2]))

    async def finish(self, items: Sequence[Finish], *, now_us: int, now_text: str) -> list[bool]:
        """End attempts. False means that the lease was lost and nothing changed."""
        keys = [
            RUNNING_KEY,
            redis_scripts.LEASES,
            redis_scripts.LOST,
            redis_scripts.PENDING_WRITES,
            redis_scripts.ASIDE,
            redis_scripts.PENDING_RESULTS,
        ]
        args: list[Argument] = [redis_scripts.CHANNEL, now_text]
        for item in items:
            job, text = item.job, write_job(item.job)
            keys += (QUEUE_PREFIX + job.job_type, DLQ_PREFIX + job.job_type, cache_key(job.job_id))
            args += (to_text(job.job_id), str(item.token or ""), item.member, text, job.cache_s)
            args += (text if item.requeues else "", repr(score_of(job, now_us)), item.letter, item.lost)
            args += (int(item.is_pending_write), item.result)
        return [bool(done) for done in await self._redis.run(self._finish_connection, FINISH, keys, args)]

    async def hold(self, held: Iterable[tuple[Lease, bytes]], *, are_new: bool = False) -> None:
        """Take over or extend leases, each with its running-set member.

        are_new: Redis may not have them. They are then written on the connection of `finish`, to keep order.
        """
        script_connection = self._finish_connection if are_new else self._other_connection
        for some in batches(list(held), lambda one: weight(len(one[1]))):
            args: list[Argument] = [int(are_new)]
            for lease, member in some:
                args += (to_text(lease.job_id), lease.text, member, lease.deadline_ms // 1000)
            await self._redis.run(script_connection, HOLD, [RUNNING_KEY, redis_scripts.LEASES], args)

    async def let_go(self, runs: Sequence[tuple[bytes, int, bytes]]) -> list[bool]:
        """Delete leases, as (id, token, member), of jobs finished elsewhere. False if the member remains."""
        gone: list[bool] = []
        for some in batches(runs, lambda run: weight(len(run[2]))):
            args: list[Argument] = []
            for job_id, token, member in some:
                args += (to_text(job_id), token, member)
            gone += map(
                bool,
                await self._redis.run(
                    self._other_connection, RELEASE, [RUNNING_KEY, redis_scripts.LEASES], args
                ),
            )
        return gone

    async def cache_running(self, jobs: Sequence[StoredJob]) -> None:
        """Cache the jobs that are still leased as running."""
        keys, args = [redis_scripts.LEASES], list[Argument]()
        for job in jobs:
            keys.append(cache_key(job.job_id))
            args += (to_text(job.job_id), write_job(job), job.cache_s)
        await self._redis.run(self._other_connection, CACHE_RUNNING, keys, args)

    # ------------------------------------------------------------ reads

    async def cached(self, job_id: bytes) -> bytes | None:
        return cast("bytes | None", await self._redis.ask(self._redis.client.get(cache_key(job_id))))

    async def lease_of(self, ids: Sequence[bytes]) -> list[Lease | None]:
        found = await self._redis.ask(
            self._redis.client.hmget(redis_scripts.LEASES, [to_text(each) for each in ids])
        )
        return [
            None if text is None else lease_of(job_id, text) for job_id, text in zip(ids, found, strict=True)
        ]

    async def leases(self) -> AsyncIterator[Lease]:
        async for job_id, text in self._redis.each(self._redis.client.hscan, redis_scripts.LEASES):
            lease = lease_of(id_of(job_id), text)
            if lease is not None:
                yield lease

    async def running(self) -> AsyncIterator[tuple[bytes, float]]:
        """Yield (member, score) for the running set. Concurrent changes may be missed or repeated."""
        async for found in self._redis.each(self._redis.client.zscan, RUNNING_KEY):
            yield found

    async def running_member_of(self, job_id: bytes) -> bytes:
        """Return a job's member of the running set, or an empty one if it is not running."""
        pattern = to_text(job_id) + ":*"
        async for member, _ in self._redis.each(self._redis.client.zscan, RUNNING_KEY, match=pattern):
            return cast(bytes, member)
        return b""

    async def running_members_of(self, ids: Iterable[bytes]) -> AsyncIterator[dict[bytes, bytes]]:
        """Yield batches that map each running job's id to its member."""
        left = set(ids)
        while left:
            args = [PAGE_BYTES, *map(to_text, left)]
            found = await self._redis.ask(self._members(keys=[RUNNING_KEY], args=args))
            if not found:
                return
            members = {id_of(member[:36]): member for member in found}
            yield members
            left -= members.keys()

    async def queued_members_of(self, job_type: str, job_id: bytes) -> list[bytes]:
        """Return a job's members of its queue. A job retried while queued has several members."""
        pattern = f'{{"id":"{to_text(job_id)}"*'
        return [
            m
            async for m, _ in self._redis.each(
                self._redis.client.zscan, QUEUE_PREFIX + job_type, match=pattern
            )
        ]

    async def is_queued(self, job_type: str, job_id: bytes) -> bool:
        text = await self.cached(job_id)
        key = QUEUE_PREFIX + job_type
        if (
            text is not None
            and await self._redis.ask(self._redis.client.zscore(key, cast(Any, text))) is not None
        ):
            return True  # the cached text usually equals the member, which avoids a scan
        return bool(await self.queued_members_of(job_type, job_id))

    async def withdraw(self, job_type: str, job_id: bytes) -> None:
        """Remove a job from its queue."""
        members = await self.queued_members_of(job_type, job_id)
        if members:
            await self._redis.ask(self._redis.client.zrem(QUEUE_PREFIX + job_type, *members))

    async def overdue(self, now_s: int) -> list[bytes]:
        """Return one batch of running-set members whose 30 minutes have passed."""
        return await self._first(RUNNING_KEY, "-inf", now_s)

    async def alive(self, brokers: Sequence[str]) -> set[str]:
        """Return the brokers whose liveness key exists."""
        found = await self._redis.ask(
            self._redis.client.mget([redis_scripts.ALIVE_PREFIX + each for each in brokers])
        )
        return {broker for broker, value in zip(brokers, found, strict=True) if value is not None}

    async def queues(self) -> Keys:
        """The types that have a queue."""
        kinds = await self._redis.kinds(QUEUE_PREFIX)
        return Keys(
            sorted(name for name, kind in kinds.items() if kind == "zset"),
            {name: kind for name, kind in kinds.items() if kind != "zset"},
        )

    async def dead_letter_lists(self) -> Keys:
        """The types that have dead letters. The counter key next to each list is ignored."""
        kinds = await self._redis.kinds(DLQ_PREFIX)
        return Keys(
            sorted(name for name, kind in kinds.items() if kind == "list"),
            {name: kind for name, kind in kinds.items() if kind != "list" and not name.endswith(":count")},
        )

    async def queue_page(self, job_type: str, low: int, high: int, offset: int = 0) -> list[bytes]:
        """Return a batch of members with `low < score <= high`. Empty only at the end."""
        return await self._first(QUEUE_PREFIX + job_type, f"({low}", high, offset)

    async def members(self, job_type: str) -> AsyncIterator[bytes]:
        async for member, _ in self._redis.each(self._redis.client.zscan, QUEUE_PREFIX + job_type):
            yield member

    async def _first(self, key: str, low: str, high: Argument, offset: int = 0) -> list[bytes]:
        return list(
            await self._redis.ask(self._read_page(keys=[key], args=[low, high, offset, PAGE, PAGE_BYTES]))
        )

    async def depths(self, job_types: Sequence[str]) -> list[int]:
        pipe = self._redis.client.pipeline(transaction=False)
        for job_type in job_types:
            pipe.zcard(QUEUE_PREFIX + job_type)
        return [int(each) for each in await self._redis.ask(pipe.execute())]

    # ------------------------------------------------------------ maintenance

    async def rescore(self, job_type: str, scored: Sequence[tuple[float, bytes]]) -> None:
        args: list[Argument] = [part for score, member in scored for part in (repr(score), member)]
        await self._redis.run(self._other_connection, RESCORE, [QUEUE_PREFIX + job_type], args)

    async def set_aside(self, key: str, member: bytes, *, reason: str, now_text: str) -> bool:
        """Move an unusable member to the set-aside list. Returns False if it is gone."""
        entry = {
            "at": now_text,
            "from": key,
            "reason": reason,
            "member": member.decode("ascii", "backslashreplace"),
        }
        keys = [key, redis_scripts.ASIDE, redis_scripts.LEASES]
        return bool(
            await self._redis.run(
                self._other_connection, DROP, keys, [member, json.dumps(entry), _lease_key(member)]
            )
        )

    async def remove_stale(self, key: str, entries: Sequence[tuple[bytes, bytes, int]]) -> None:
        """Remove members, given as (job id, member, token), each with its lease unless the token is 0."""
        for some in batches(entries, lambda entry: weight(len(entry[1]))):
            keys, args = [key, redis_scripts.LEASES], list[Argument]()
            for job_id, member, token in some:
                keys.append(cache_key(job_id))
                args += (to_text(job_id), member, token)
            await self._redis.run(self._other_connection, REMOVE_STALE, keys, args)

    async def try_become_reaper(self, ms: int) -> bool:
        """Try to become the one broker that runs the reaper for the next `ms`."""
        command = self._redis.client.eval(redis_scripts.ELECT, 1, redis_scripts.SWEEPER, self.broker, ms)
        return bool(await self._redis.ask(command) == self.broker.encode())

    async def listen(self) -> AsyncIterator[str]:
        """Yield notifications from all brokers, including this one."""
        async for message in self._redis.listen(redis_scripts.CHANNEL):
            yield message.decode(errors="replace")


def cache_key(job_id: bytes) -> str:
    return CACHE_PREFIX + to_text(job_id)


def lease_of(job_id: bytes, text: bytes) -> Lease | None:
    """Parse a lease, or return None if another Redis client wrote something else."""
    token, _, rest = text.decode(errors="replace").partition(":")
    deadline, _, broker = rest.partition(":")
    if len(job_id) != 16 or not (token.isdecimal() and deadline.isdecimal()):
        return None
    return Lease(job_id, int(token), int(deadline), broker)


def id_of(text: bytes) -> bytes:
    """Parse a UUID, or return empty bytes."""
    try:
        return bytes.fromhex(text.decode().replace("-", ""))
    except ValueError:
        return b""


def _lease_key(member: bytes) -> bytes:
    """Return the job id of a running-set member. A queue member matches no lease."""
    return member.partition(b":")[0].lower()


def member_of(job_id: bytes, queued: bytes) -> bytes:
    return running_member(job_id, "").encode() + queued
