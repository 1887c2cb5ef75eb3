"""The Redis job store, which uses the same keys as rustq."""

import json
import re
from collections.abc import AsyncIterator, Awaitable, Collection, Iterable, Mapping, Sequence
from typing import Any, TypeAlias, cast

import hiredis
from redis import exceptions
from redis.asyncio import BlockingConnectionPool, Redis
from redis.asyncio.connection import AbstractConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.commands.core import AsyncScript

from tq.errors import BadRequest, BrokerUnavailable, OutcomeUnknown
from tq.integrations.rustq import redis_scripts
from tq.integrations.rustq.job import BadJob, Job, JobStatus, from_json
from tq.integrations.rustq.storage import CRASHES_MAX, HOLD_MS, LEASE_MS, Claim, End, Entry, Trace, Verdict
from tq.model.urls import check_url, parse_redis_url

CONNECTIONS_MAX = 16
SOCKET_SECONDS = 10.0
"""How long Redis may take to reply before it counts as unavailable."""
CRASH_MS = 7 * 24 * 3600 * 1000
"""TTL of a job's crash count."""
KEEP_MS = 24 * 3600 * 1000
"""How long the record of a published retry outlives its delay."""
RESULT_MS = 7 * 24 * 3600 * 1000
"""TTL of a job's result; a tq broker's default retention is the same."""
SCAN_COUNT = 1_000
ARGUMENTS_MAX = 6_000
"""The most arguments per script call. Lua puts them in one table, and Redis blocks while the script runs."""

_TRACE = re.compile(rb"(\d{1,10}) (\d{1,15}) ([01]) (.*)")

Argument: TypeAlias = bytes | str | int
_UNAVAILABLE = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.BusyLoadingError,
    exceptions.ReadOnlyError,
    exceptions.OutOfMemoryError,
    OSError,
    RuntimeError,
)
"""The errors that mean that Redis is unavailable.

uvloop raises RuntimeError on a write to a connection that has just closed.
"""


class _NotConnectedError(exceptions.ConnectionError):
    """The command was never sent."""


_NOT_APPLIED = (exceptions.ResponseError, exceptions.BusyLoadingError, _NotConnectedError)
"""Errors after which the command has certainly not been applied."""


class _HiredisPacking(AbstractConnection):
    """Packs commands with hiredis. redis-py packs in Python, at three times the cost of executing them."""

    async def connect(self) -> None:
        try:
            await super().connect()  # type: ignore[no-untyped-call]
        except exceptions.AuthenticationError:
            raise
        except (exceptions.ConnectionError, exceptions.TimeoutError) as error:
            raise _NotConnectedError(str(error)) from error

    def pack_command(self, *args: Any) -> list[bytes]:
        name = args[0]
        if isinstance(name, str) and " " not in name:
            return [hiredis.pack_command(args)]
        return list(super().pack_command(*args))  # A two-word command name.


class RedisStorage:
    """The `JobStorage` for redis://, rediss:// and unix:// addresses. Connects at the first call."""

    def __init__(self, url: str) -> None:
        """Prepare to connect. Raises BadRequest for an address that redis-py does not understand."""
        check_url(url, "redis_url")
        try:
            pool = BlockingConnectionPool.from_url(
                parse_redis_url(url).url,
                max_connections=CONNECTIONS_MAX,
                timeout=SOCKET_SECONDS,  # Waiting for a pooled connection.
                socket_timeout=SOCKET_SECONDS,
                socket_connect_timeout=SOCKET_SECONDS,
                # Only the caller knows whether a command is idempotent.
                retry=Retry(NoBackoff(), 0),
            )
        except ValueError as error:
            raise BadRequest(f"redis_url: {error}") from error
        pool.connection_class = type("Connection", (_HiredisPacking, pool.connection_class), {})
        self._redis = Redis.from_pool(pool)
        self._store = self._script(redis_scripts.STORE)
        self._begin = self._script(redis_scripts.BEGIN)
        self._end = self._script(redis_scripts.END)
        self._results = self._script(redis_scripts.RESULTS)
        self._renew = self._script(redis_scripts.RENEW)
        self._hold = self._script(redis_scripts.HOLD)
        self._published = self._script(redis_scripts.PUBLISHED)
        self._overdue = self._script(redis_scripts.OVERDUE)
        self._queued = self._script(redis_scripts.QUEUED)
        self._lost = self._script(redis_scripts.LOST)
        self._forget = self._script(redis_scripts.FORGET)

    async def store_jobs(self, entries: Sequence[Entry], queue: str) -> Sequence[JobStatus | None]:
        rows = (
            (entry.job.id, entry.document, entry.job.job_type, entry.job.created_at, entry.watch_ms)
            for entry in entries
        )
        before: list[JobStatus | None] = []
        for arguments in _calls(rows, (queue,)):
            try:
                found = await self._call(self._store(args=arguments))
            except BrokerUnavailable as error:
                if isinstance(error.__cause__, _NOT_APPLIED):
                    raise
                raise OutcomeUnknown(error.text) from error
            before += [_status(status or None) for status in cast("Sequence[bytes]", found)]
        return before

    async def get_job(self, job_id: str) -> Job | None:
        document = await self._call(self._redis.get(f"job:data:{job_id}"))
        return None if document is None else from_json(_bytes(document))

    async def get_job_status(self, job_id: str) -> JobStatus | None:
        return _status(await self._call(self._redis.get(f"job:status:{job_id}")))

    async def begin_jobs(self, claims: Sequence[Claim], worker_id: str) -> Sequence[Verdict]:
        head = (worker_id, LEASE_MS, CRASHES_MAX, CRASH_MS)
        rows = (
            (
                claim.job.id,
                claim.job.retry_count,
                int(claim.is_redelivered),
                claim.document,
                claim.job.job_type,
                claim.job.created_at,
                claim.queue,
            )
            for claim in claims
        )
        verdicts: list[Verdict] = []
        for arguments in _calls(rows, head):
            verdicts += map(Verdict, await self._run(self._begin, arguments))
        return verdicts

    async def renew_leases(self, job_ids: Sequence[str], worker_id: str) -> None:
        for arguments in _calls(((job_id,) for job_id in job_ids), (worker_id, LEASE_MS)):
            await self._run(self._renew, arguments)

    async def end_jobs(self, ends: Sequence[End], worker_id: str) -> Sequence[bool]:
        rows = (
            (end.job_id, end.status.value, end.document, end.next_retry, end.queue, end.watch_ms)
            for end in ends
        )
        written: list[bool] = []
        for arguments in _calls(rows, (worker_id, KEEP_MS)):
            written += map(bool, await self._run(self._end, arguments))
        return written

    async def store_results(self, results: Mapping[str, bytes]) -> None:
        for arguments in _calls(results.items(), (RESULT_MS,)):
            await self._run(self._results, arguments)

    async def get_results(self, job_ids: Sequence[str]) -> Sequence[bytes | None]:
        keys = [f"tq:rustq:result:{job_id}" for job_id in job_ids]
        values = await self._call(self._redis.mget(keys)) if keys else ()
        return [None if value is None else _bytes(value) for value in values]

    async def take_overdue(self, queue: str, again_ms: int, limit: int) -> Sequence[str]:
        found = await self._call(self._overdue(args=[queue, again_ms, limit]))
        return [text for job_id in cast("Sequence[bytes]", found) if (text := _text(job_id)) is not None]

    async def forget_overdue(self, queue: str, job_ids: Sequence[str]) -> None:
        for arguments in _calls(((job_id,) for job_id in job_ids), (queue,)):
            await self._run(self._queued, arguments)

    async def get_traces(self, job_ids: Sequence[str]) -> Mapping[str, Trace]:
        if not job_ids:
            return {}
        keys = [f"tq:rustq:{kind}:{job_id}" for job_id in job_ids for kind in ("sent", "held", "lease")]
        values = await self._call(self._redis.mget(keys))
        return {
            job_id: _trace(sent)._replace(is_held=bool(held or lease))
            for job_id, sent, held, lease in zip(
                job_ids, values[::3], values[1::3], values[2::3], strict=True
            )
        }

    async def hold_jobs(self, job_ids: Sequence[str]) -> Sequence[str]:
        taken: list[str] = []
        for arguments in _calls(((job_id,) for job_id in job_ids), (HOLD_MS,)):
            taken += (_bytes(job_id).decode() for job_id in await self._call(self._hold(args=arguments)))
        return taken

    async def note_published(self, queue: str, retry_counts: Mapping[str, int]) -> None:
        for arguments in _calls(retry_counts.items(), (queue,)):
            await self._run(self._published, arguments)

    async def forget_jobs(self, job_ids: Sequence[str]) -> None:
        for arguments in _calls(((job_id,) for job_id in job_ids), ()):
            await self._run(self._forget, arguments)

    async def note_served(self, queue: str) -> None:
        await self._call(self._redis.set(f"tq:rustq:served:{queue}", 1))

    async def take_lost(
        self, queue: str, lease_ms: int, job_types: Collection[str] | None = None
    ) -> Collection[str] | None:
        types_json = () if job_types is None else (json.dumps(sorted(job_types)),)
        found = await self._call(self._lost(args=[queue, lease_ms, *types_json]))
        return None if found is None else cast("list[str]", json.loads(found))

    async def ids(self, status: JobStatus) -> AsyncIterator[Sequence[str]]:
        cursor = 0
        while True:
            cursor, members = await self._call(
                self._redis.sscan(f"jobs:{status.value}", cursor, count=SCAN_COUNT)
            )
            yield [text for member in members if (text := _text(member)) is not None]
            if cursor == 0:
                return

    async def get_documents(self, job_ids: Sequence[str]) -> Sequence[tuple[bytes | None, JobStatus | None]]:
        if not job_ids:
            return []
        keys = [f"job:{kind}:{job_id}" for kind in ("data", "status") for job_id in job_ids]
        values = await self._call(self._redis.mget(keys))
        documents = [None if value is None else _bytes(value) for value in values[: len(job_ids)]]
        return list(zip(documents, map(_status, values[len(job_ids) :]), strict=True))

    async def get_job_types(self) -> set[str]:
        members = await self._call(self._redis.smembers("job:types"))
        return {text for member in members if (text := _text(member)) is not None}

    async def get_job_count_by_status(self, status: JobStatus) -> int:
        return int(await self._call(self._redis.scard(f"jobs:{status.value}")))

    async def health_check(self) -> Sequence[str]:
        try:
            info = await self._call(self._redis.info("persistence"))
        except BrokerUnavailable as error:
            if isinstance(error.__cause__, exceptions.ResponseError):
                return [f"cannot check whether Redis has an append-only file: {error.__cause__}"]
            raise
        if info.get("aof_enabled"):
            return []
        return ["Redis has no append-only file, so a crash loses job statuses; enable appendonly"]

    async def close(self) -> None:
        await self._redis.aclose()

    def _script(self, text: str) -> AsyncScript:
        return self._redis.register_script(text)

    async def _run(self, script: AsyncScript, arguments: Sequence[Argument]) -> Sequence[int]:
        return cast("Sequence[int]", await self._call(script(args=arguments)))

    async def _call[T](self, call: Awaitable[T]) -> T:
        """Map redis-py errors to BrokerUnavailable, BadRequest, or BadJob for a key of the wrong type."""
        try:
            return await call
        except exceptions.AuthenticationError as error:
            raise BadRequest(f"Redis rejected the password: {error}") from error
        except _UNAVAILABLE as error:
            raise BrokerUnavailable(f"Redis cannot be reached: {error}") from error
        except exceptions.ResponseError as error:
            if "WRONGTYPE" in str(error):
                raise BadJob("a key of the job holds another type") from error
            raise BrokerUnavailable(f"Redis rejected the command: {error}") from error


def _calls(rows: Iterable[tuple[Argument, ...]], head: tuple[Argument, ...]) -> Iterable[list[Argument]]:
    """Flatten rows into argument lists that start with `head` and fit ARGUMENTS_MAX."""
    arguments = list(head)
    for row in rows:
        if len(arguments) + len(row) > ARGUMENTS_MAX:
            yield arguments
            arguments = list(head)
        arguments += row
    if len(arguments) > len(head):
        yield arguments


def _trace(value: bytes | str | None) -> Trace:
    found = _TRACE.fullmatch(_bytes(value or b""))
    if found is None:
        return Trace()
    return Trace(found[4].decode("utf-8", "replace"), int(found[1]), int(found[2]), found[3] == b"1")


def _status(value: bytes | str | None) -> JobStatus | None:
    return None if value is None else JobStatus.of(_bytes(value).decode("utf-8", "replace"))


def _bytes(value: bytes | str) -> bytes:
    """Return a reply as bytes. Replies are strings only if the URL sets `decode_responses`."""
    return value.encode() if isinstance(value, str) else value


def _text(member: bytes | str) -> str | None:
    """Decode a job id. Return None for invalid UTF-8, which cannot be one."""
    try:
        return _bytes(member).decode()
    except UnicodeDecodeError:
        return None
