"""StackDuck's Redis: queues, running set, caches and dead letters, and the leases that tq keeps beside them.

Raises StoreAway whenever Redis cannot be reached, refuses, or does not answer in time; what was asked for may have happened
then. Nothing here is asked twice by itself.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

from redis.exceptions import RedisError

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
from tq.broker.stackduck.stores.availability import Store
from tq.broker.stackduck.stores.batching import PAGE, PAGE_BYTES, portions, weight
from tq.broker.stackduck.stores.pending_writes import Owed
from tq.broker.stackduck.stores.redis_cleanup import Remains
from tq.broker.stackduck.stores.redis_connection import AWAY, Argument, OnSent, RedisLine, Script
from tq.ids import to_text

PUSH, TAKE, FINISH, HOLD, LET_GO, PICTURE, RESCORE, DROP = (
    Script(text)
    for text in (
        *(
            redis_scripts.PUSH,
            redis_scripts.TAKE,
            redis_scripts.FINISH,
            redis_scripts.HOLD,
            redis_scripts.LET_GO,
        ),
        *(redis_scripts.PICTURE, redis_scripts.RESCORE, redis_scripts.DROP),
    )
)


TAKE_BYTES = 1024 * 1024
"""In one step: reading so much JSON takes the loop long enough."""


class Lease(NamedTuple):
    """One entry of the leases, as Redis has it."""

    job_id: bytes
    token: int
    deadline_ms: int
    broker: str

    @property
    def text(self) -> str:
        return f"{self.token}:{self.deadline_ms}:{self.broker}"


class Taken(NamedTuple):
    """lost: how often its worker was lost before. queued: its text in the queue."""

    token: int
    lost: int
    queued: bytes


class Keys(NamedTuple):
    """Job types whose key is what it should be, and what the others hold."""

    fit: list[str]
    misused: dict[str, str]


class Finish(NamedTuple):
    """The end of a run, as Redis is to be told.

    job: as it is now. token: 0 = whoever has it. member: of the running set, empty = it has none. requeues: it is to run
    again. letter: for the dead-letter list. lost: 1 = its worker was lost once more, -1 = forget how often. is_new: Redis
    never heard of the job, which came and ran while it was away. is_owed: PostgreSQL is away and still to be told, of what the job
    returned, too.
    """

    job: StoredJob
    token: int
    member: bytes
    requeues: bool
    letter: str = ""
    lost: int = 0
    is_new: bool = False
    is_owed: bool = False
    result: bytes = b""


class RedisQueue:
    def __init__(self, url: str, store: Store, *, broker: str, alive_ms: int) -> None:
        """broker: this broker's name among those that share the deployment, new for each start."""
        self.store = store
        self.broker = broker
        self._alive_ms = alive_ms
        self._line = line = RedisLine(url, store)
        self.owed = Owed(line)
        self.remains = Remains(line)
        self._some = line.client.register_script(redis_scripts.SOME)
        self._members = line.client.register_script(redis_scripts.MEMBERS)
        # New jobs, runs that begin and runs that end do not wait for each other.
        self._in, self._out, self._back, self._rest = wires = tuple(line.wire() for _ in range(4))
        store.on_gone += [wire.renew for wire in wires]

    async def look(self) -> None:
        """See whether Redis is there, and tell the other brokers that this one is. Raises StoreAway."""
        keys = (redis_scripts.ALIVE_PREFIX + self.broker, RUNNING_KEY, QUEUE_PREFIX, CACHE_PREFIX, DLQ_PREFIX)
        question = self._line.client.eval(redis_scripts.SHOW, len(keys), *keys, self._alive_ms)
        await self._line.ask(question, is_probe=True)
        self.store.back()

    async def reach(self) -> None:
        """See whether Redis is there, and write nothing. Raises StoreAway."""
        await self._line.ask(self._line.client.exists(RUNNING_KEY), is_probe=True)
        self.store.back()

    async def close(self, *, leaves_leases: bool = False) -> None:
        """leaves_leases: the others are to believe this broker alive for as long as after a crash, and take none of them."""
        if not leaves_leases:
            with suppress(*AWAY, RedisError):
                await self._line.client.delete(redis_scripts.ALIVE_PREFIX + self.broker)
        for wire in (self._in, self._out, self._back, self._rest):
            await wire.close()
        await self._line.client.aclose()

    # ------------------------------------------------------------ jobs in and out

    async def push(
        self, jobs: Sequence[StoredJob], *, now_us: int, only_unknown: bool = False, on_sent: OnSent = None
    ) -> int:
        """Put jobs on their queues and into the cache; how many. only_unknown: not those whose cache is there."""
        keys: list[str] = []
        args: list[Argument] = ["1" if only_unknown else "0", redis_scripts.NEWS]
        for job in jobs:
            text = write_job(job)
            keys += (QUEUE_PREFIX + job.job_type, cache_key(job.job_id))
            args += (text, repr(score_of(job, now_us)), text, job.cache_s)
        return int(await self._line.run(self._in, PUSH, keys, args, on_sent))

    async def take(
        self, job_types: Iterable[str], limit: int, *, now_ms: int, deadline_ms: int, now_text: str
    ) -> tuple[int, bool, list[Taken]]:
        """Up to `limit` due jobs in order of priority, leased to this broker; before them how many members left their queues,
        those that were set aside counted in, and whether more may be due: fewer are taken when they are large."""
        keys = [
            RUNNING_KEY,
            redis_scripts.LEASES,
            redis_scripts.TOKEN,
            redis_scripts.ASIDE,
            redis_scripts.LOST,
        ]
        keys += [QUEUE_PREFIX + job_type for job_type in job_types]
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
        ]
        found = await self._line.run(self._out, TAKE, keys, args)
        taken = [Taken(int(found[n]), int(found[n + 1]), found[n + 2]) for n in range(2, len(found), 3)]
        return int(found[0]), bool(found[1]), taken

    async def finish(self, items: Sequence[Finish], *, now_us: int, now_text: str) -> list[bool]:
        """End runs; False where somebody else had the job by now, and nothing was changed."""
        keys = [
            RUNNING_KEY,
            redis_scripts.LEASES,
            redis_scripts.LOST,
            redis_scripts.OWED,
            redis_scripts.ASIDE,
            redis_scripts.OWED_RESULTS,
        ]
        args: list[Argument] = [redis_scripts.NEWS, now_text]
        for item in items:
            job, text = item.job, write_job(item.job)
            keys += (QUEUE_PREFIX + job.job_type, DLQ_PREFIX + job.job_type, cache_key(job.job_id))
            args += (to_text(job.job_id), str(item.token or ""), item.member, text, job.cache_s)
            args += (text if item.requeues else "", repr(score_of(job, now_us)), item.letter, item.lost)
            args += (int(item.is_owed), item.result)
        return [bool(done) for done in await self._line.run(self._back, FINISH, keys, args)]

    async def hold(self, held: Iterable[tuple[Lease, bytes]], *, are_new: bool = False) -> None:
        """Leases with their members of the running set: taken over or extended. are_new: Redis may not know them, or no more;
        what ends after this call ends after this in Redis too."""
        wire = self._back if are_new else self._rest
        for some in portions(list(held), lambda one: weight(len(one[1]))):
            args: list[Argument] = [int(are_new)]
            for lease, member in some:
                args += (to_text(lease.job_id), lease.text, member, lease.deadline_ms // 1000)
            await self._line.run(wire, HOLD, [RUNNING_KEY, redis_scripts.LEASES], args)

    async def let_go(self, runs: Sequence[tuple[bytes, int, bytes]]) -> list[bool]:
        """Forget the leases of these jobs, which others have ended: (job id, token, member of the running set). False where the
        member is still there."""
        gone: list[bool] = []
        for some in portions(runs, lambda run: weight(len(run[2]))):
            args: list[Argument] = []
            for job_id, token, member in some:
                args += (to_text(job_id), token, member)
            gone += map(
                bool, await self._line.run(self._rest, LET_GO, [RUNNING_KEY, redis_scripts.LEASES], args)
            )
        return gone

    async def picture(self, jobs: Sequence[StoredJob]) -> None:
        """Show these as running in the cache, those that still are."""
        keys, args = [redis_scripts.LEASES], list[Argument]()
        for job in jobs:
            keys.append(cache_key(job.job_id))
            args += (to_text(job.job_id), write_job(job), job.cache_s)
        await self._line.run(self._rest, PICTURE, keys, args)

    # ------------------------------------------------------------ looking

    async def cached(self, job_id: bytes) -> bytes | None:
        return cast("bytes | None", await self._line.ask(self._line.client.get(cache_key(job_id))))

    async def lease_of(self, ids: Sequence[bytes]) -> list[Lease | None]:
        found = await self._line.ask(
            self._line.client.hmget(redis_scripts.LEASES, [to_text(each) for each in ids])
        )
        return [
            None if text is None else lease_of(job_id, text) for job_id, text in zip(ids, found, strict=True)
        ]

    async def leases(self) -> AsyncIterator[Lease]:
        async for job_id, text in self._line.each(self._line.client.hscan, redis_scripts.LEASES):
            lease = lease_of(id_of(job_id), text)
            if lease is not None:
                yield lease

    async def running(self) -> AsyncIterator[tuple[bytes, float]]:
        """(member, score) of the whole running set; one that moves meanwhile may come twice or not."""
        async for found in self._line.each(self._line.client.zscan, RUNNING_KEY):
            yield found

    async def running_member_of(self, job_id: bytes) -> bytes:
        """Empty when it is not running."""
        pattern = to_text(job_id) + ":*"
        async for member, _ in self._line.each(self._line.client.zscan, RUNNING_KEY, match=pattern):
            return cast(bytes, member)
        return b""

    async def running_members_of(self, ids: Iterable[bytes]) -> AsyncIterator[dict[bytes, bytes]]:
        """Job id -> member, some megabytes at a time; those that are not running are left out."""
        left = set(ids)
        while left:
            args = [PAGE_BYTES, *map(to_text, left)]
            found = await self._line.ask(self._members(keys=[RUNNING_KEY], args=args))
            if not found:
                return
            members = {id_of(member[:36]): member for member in found}
            yield members
            left -= members.keys()

    async def queued_members_of(self, job_type: str, job_id: bytes) -> list[bytes]:
        """More than one, if it was retried while it waited."""
        pattern = f'{{"id":"{to_text(job_id)}"*'
        return [
            m
            async for m, _ in self._line.each(self._line.client.zscan, QUEUE_PREFIX + job_type, match=pattern)
        ]

    async def is_queued(self, job_type: str, job_id: bytes) -> bool:
        text = await self.cached(job_id)
        key = QUEUE_PREFIX + job_type
        if (
            text is not None
            and await self._line.ask(self._line.client.zscore(key, cast(Any, text))) is not None
        ):
            return True  # the cache is mostly what is in the queue, and spares a walk over all of it
        return bool(await self.queued_members_of(job_type, job_id))

    async def withdraw(self, job_type: str, job_id: bytes) -> None:
        """Take it off its queue."""
        members = await self.queued_members_of(job_type, job_id)
        if members:
            await self._line.ask(self._line.client.zrem(QUEUE_PREFIX + job_type, *members))

    async def overdue(self, now_s: int) -> list[bytes]:
        """Members of the running set whose half hour is over, the first of them."""
        return await self._first(RUNNING_KEY, "-inf", now_s)

    async def alive(self, brokers: Sequence[str]) -> set[str]:
        """Which of these brokers live."""
        found = await self._line.ask(
            self._line.client.mget([redis_scripts.ALIVE_PREFIX + each for each in brokers])
        )
        return {broker for broker, value in zip(brokers, found, strict=True) if value is not None}

    async def queues(self) -> Keys:
        """The types that have a queue."""
        kinds = await self._line.kinds(QUEUE_PREFIX)
        return Keys(
            sorted(name for name, kind in kinds.items() if kind == "zset"),
            {name: kind for name, kind in kinds.items() if kind != "zset"},
        )

    async def dead_letter_lists(self) -> Keys:
        """The types that have dead letters. Beside each list stands its counter, which nobody reads."""
        kinds = await self._line.kinds(DLQ_PREFIX)
        return Keys(
            sorted(name for name, kind in kinds.items() if kind == "list"),
            {name: kind for name, kind in kinds.items() if kind != "list" and not name.endswith(":count")},
        )

    async def queue_page(self, job_type: str, low: int, high: int, offset: int = 0) -> list[bytes]:
        """Some members with scores above `low` and up to `high`; none only when there are no more."""
        return await self._first(QUEUE_PREFIX + job_type, f"({low}", high, offset)

    async def members(self, job_type: str) -> AsyncIterator[bytes]:
        async for member, _ in self._line.each(self._line.client.zscan, QUEUE_PREFIX + job_type):
            yield member

    async def _first(self, key: str, low: str, high: Argument, offset: int = 0) -> list[bytes]:
        return list(await self._line.ask(self._some(keys=[key], args=[low, high, offset, PAGE, PAGE_BYTES])))

    async def depths(self, job_types: Sequence[str]) -> list[int]:
        pipe = self._line.client.pipeline(transaction=False)
        for job_type in job_types:
            pipe.zcard(QUEUE_PREFIX + job_type)
        return [int(each) for each in await self._line.ask(pipe.execute())]

    # ------------------------------------------------------------ keeping house

    async def rescore(self, job_type: str, scored: Sequence[tuple[float, bytes]]) -> None:
        args: list[Argument] = [part for score, member in scored for part in (repr(score), member)]
        await self._line.run(self._rest, RESCORE, [QUEUE_PREFIX + job_type], args)

    async def set_aside(self, key: str, member: bytes, *, reason: str, now_text: str) -> bool:
        """Move a member out of a set, into the list of what nobody can run. False: it was not there any more."""
        entry = {
            "at": now_text,
            "from": key,
            "reason": reason,
            "member": member.decode("ascii", "backslashreplace"),
        }
        keys = [key, redis_scripts.ASIDE, redis_scripts.LEASES]
        return bool(
            await self._line.run(self._rest, DROP, keys, [member, json.dumps(entry), _lease_key(member)])
        )

    async def be_sweeper(self, ms: int) -> bool:
        """Whether this broker looks after the others' leavings for the next so many milliseconds."""
        if await self._line.ask(self._line.client.set(redis_scripts.SWEEPER, self.broker, nx=True, px=ms)):
            return True
        return bool(
            await self._line.ask(self._line.client.get(redis_scripts.SWEEPER)) == self.broker.encode()
        )

    async def listen(self) -> AsyncIterator[str]:
        """What other brokers, and this one, say. Ends by raising StoreAway."""
        async for message in self._line.listen(redis_scripts.NEWS):
            yield message.decode(errors="replace")


def cache_key(job_id: bytes) -> str:
    return CACHE_PREFIX + to_text(job_id)


def lease_of(job_id: bytes, text: bytes) -> Lease | None:
    """None for what is none: anybody can write to Redis."""
    token, _, rest = text.decode(errors="replace").partition(":")
    deadline, _, broker = rest.partition(":")
    if len(job_id) != 16 or not (token.isdecimal() and deadline.isdecimal()):
        return None
    return Lease(job_id, int(token), int(deadline), broker)


def id_of(text: bytes) -> bytes:
    """Empty when it is no UUID in its usual form."""
    try:
        return bytes.fromhex(text.decode().replace("-", ""))
    except ValueError:
        return b""


def _lease_key(member: bytes) -> bytes:
    """The job id that a member of the running set begins with; of one of a queue nothing that has a lease."""
    return member.partition(b":")[0].lower()


def member_of(job_id: bytes, queued: bytes) -> bytes:
    return running_member(job_id, "").encode() + queued
