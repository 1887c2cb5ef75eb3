"""Ends that were acknowledged while PostgreSQL was away, as Redis keeps them until it is told."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from hashlib import sha1
from typing import NamedTuple, cast

from tq.broker.stackduck.stores import redis_scripts
from tq.broker.stackduck.stores.batching import PAGE, portion, weight
from tq.broker.stackduck.stores.redis_connection import RedisLine
from tq.ids import to_text


class Debt(NamedTuple):
    """key, text: the job's id and the job, as Redis has them. result: what it returned, or empty."""

    key: bytes
    text: bytes
    result: bytes = b""


class Owed:
    """Raises StoreAway wherever it awaits."""

    def __init__(self, line: RedisLine) -> None:
        self._line = line
        self._repay = line.client.register_script(redis_scripts.REPAY)

    async def some(self) -> list[Debt]:
        """As much of it as goes at once; none only when there is no more."""
        found: list[Debt] = []
        left = PAGE
        async for key, text in self._line.each(self._line.client.hscan, redis_scripts.OWED):
            found.append(Debt(key, text))
            left -= weight(len(text))
            if left <= 0:
                break
        return await self._with_results(found) if found else []

    async def _with_results(self, found: Sequence[Debt]) -> list[Debt]:
        """The first of them, as many as go at once with what they returned."""
        pipe = self._line.client.pipeline(transaction=False)
        for debt in found:
            pipe.hstrlen(redis_scripts.OWED_RESULTS, debt.key)
        sized = list(zip(found, await self._line.ask(pipe.execute()), strict=True))
        some = [debt for debt, _ in portion(sized, lambda one: weight(len(one[0].text) + one[1]))]
        keys = [debt.key for debt in some]
        results = await self._line.ask(self._line.client.hmget(redis_scripts.OWED_RESULTS, keys))
        return [debt._replace(result=result or b"") for debt, result in zip(some, results, strict=True)]

    async def each(self) -> AsyncIterator[bytes]:
        """The text of each."""
        async for _, text in self._line.each(self._line.client.hscan, redis_scripts.OWED):
            yield text

    async def of(self, job_id: bytes) -> list[Debt]:
        """What is owed of one job; empty when nothing is."""
        key = to_text(job_id)
        text = await self._line.ask(self._line.client.hget(redis_scripts.OWED, key))
        return [] if text is None else [Debt(key.encode(), text, await self.result_of(job_id))]

    async def result_of(self, job_id: bytes) -> bytes:
        """Empty when it returned nothing, or nothing is owed."""
        found = await self._line.ask(self._line.client.hget(redis_scripts.OWED_RESULTS, to_text(job_id)))
        return cast("bytes | None", found) or b""

    async def among(self, ids: Sequence[bytes]) -> set[bytes]:
        """Those of which it is still to be told."""
        pipe = self._line.client.pipeline(transaction=False)
        for job_id in ids:
            pipe.hexists(redis_scripts.OWED, to_text(job_id))
        found = await self._line.ask(pipe.execute()) if ids else ()
        return {job_id for job_id, is_owed in zip(ids, found, strict=True) if is_owed}

    async def repay(self, debts: Sequence[Debt]) -> None:
        """It was told; what was changed meanwhile stays."""
        args = [part for debt in debts for part in (debt.key, _sum(debt.text))]
        await self._line.ask(self._repay(keys=[redis_scripts.OWED, redis_scripts.OWED_RESULTS], args=args))


def _sum(text: bytes) -> str:
    return sha1(text, usedforsecurity=False).hexdigest()
