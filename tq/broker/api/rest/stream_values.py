"""Converts a stream's large values to JSON once for all their readers, and the slowest in another process."""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import TypeAlias

from pydantic_core import to_json

from tq.broker.api.parser_process import ParserProcess
from tq.json_views.streams import DECODED_BYTES_MAX, STREAM_ITEMS, VALUE, first_items, value_item
from tq.messages import StreamPage

SHARED_BYTES_MIN = 8 * 1024
"""The smallest value whose conversion readers share. Each converts smaller ones itself."""
INLINE_BYTES_MAX = 32 * 1024
"""The largest value that is converted on the event loop. A list of this many empty maps takes about 25 ms."""
CACHE_BYTES_MAX = 16 * 1024 * 1024
WOKEN_MAX = 100
"""The most readers that resume in one turn of the event loop when a conversion ends."""
_FLAT_TYPES = (b"\xc5", b"\xc6", b"\xda", b"\xdb")
"""The first byte of a long msgpack string or `bin`, which converts quickly."""

Pace: TypeAlias = Callable[[Callable[[], bytes]], Awaitable[bytes]]
"""Runs a job once the event loop has time for it."""


def event(name: str, data: object) -> bytes:
    """Encode a server-sent event. ASCII JSON contains nothing that any client takes for a line break."""
    line = f"data: {json.dumps(data, separators=(',', ':'))}\n\n"
    return (f"event: {name}\n{line}" if name else line).encode()


def value_event(value: bytes) -> bytes:
    item = value_item(0, value)
    return event("" if item.type == VALUE else item.type, item.data)


def page_json(page: StreamPage, after: int) -> bytes:
    return to_json(STREAM_ITEMS.encode(first_items(page, after)))


class Conversions:
    """Converts large stream values to JSON once, and shares the result among their readers.

    The methods raise BrokerUnavailable if the parser process cannot take the work.
    """

    def __init__(self, parser: ParserProcess) -> None:
        self._parser = parser
        self._results: dict[Hashable, asyncio.Future[bytes]] = {}
        self._sizes: dict[Hashable, int] = {}
        """The sizes of the finished conversions, oldest first."""
        self._size = 0
        self._readers: Counter[Hashable] = Counter()
        """The readers of the unfinished conversions."""

    async def large_events(self, page: StreamPage, namespace: str, pace: Pace) -> dict[bytes, bytes]:
        """Return the `value_event` of each large value."""
        return {
            value: await self._once(partial(value_event, value), (value,), namespace, pace)
            for value in page.values
            if len(value) >= SHARED_BYTES_MIN
        }

    async def page_json(self, page: StreamPage, after: int, namespace: str, pace: Pace) -> bytes:
        job = partial(page_json, page, after)
        if sum(map(len, page.values)) < SHARED_BYTES_MIN:
            return await pace(job)
        return await self._once(job, page.values, namespace, pace)

    async def _once(
        self, job: partial[bytes], values: tuple[bytes, ...], namespace: str, pace: Pace
    ) -> bytes:
        key = namespace, job.args
        if key not in self._results:
            work = self._parser.run(job, namespace) if any(map(_is_slow, values)) else pace(job)
            self._results[key] = asyncio.ensure_future(work)
            self._results[key].add_done_callback(partial(self._keep, key, sum(map(len, values))))
        if key not in self._sizes:
            self._readers[key] += 1
            if self._readers[key] % WOKEN_MAX == 0:
                self._results[key] = _one_turn_later(self._results[key])
        return await asyncio.shield(self._results[key])

    def _keep(self, key: Hashable, key_bytes: int, result: asyncio.Future[bytes]) -> None:
        del self._readers[key]
        if result.cancelled() or result.exception():
            del self._results[key]
            return
        self._sizes[key] = key_bytes + len(result.result())
        self._size += self._sizes[key]
        while self._size > CACHE_BYTES_MAX:
            oldest = next(iter(self._sizes))
            self._size -= self._sizes.pop(oldest)
            del self._results[oldest]


def _one_turn_later(result: asyncio.Future[bytes]) -> asyncio.Future[bytes]:
    later = asyncio.shield(result)
    # Its readers may all leave, and asyncio reports an exception that nobody has retrieved.
    later.add_done_callback(lambda _: later.cancelled() or later.exception())
    return later


def _is_slow(value: bytes) -> bool:
    return INLINE_BYTES_MAX < len(value) <= DECODED_BYTES_MAX and not value.startswith(_FLAT_TYPES)
