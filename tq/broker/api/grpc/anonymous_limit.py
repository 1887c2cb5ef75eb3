"""Limits concurrent unauthenticated streams, and ends them at shutdown."""

import asyncio
from collections.abc import Awaitable, Callable

from tq.broker.api.grpc.dispatch import OVERLOAD_RETRY_MS, GrpcDispatcher
from tq.errors import RateLimited, TqError


class AnonymousStreamLimit:
    def __init__(self, calls: GrpcDispatcher, count_max: int) -> None:
        self._calls = calls
        self._count_max = count_max
        self._count = 0

    async def serve(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` until it finishes or the server closes. Raises RateLimited at the limit."""
        if self._count >= self._count_max:
            text = f"the limit of {self._count_max} unauthenticated streams is reached"
            raise RateLimited(text, retry_after_ms=OVERLOAD_RETRY_MS)
        stream = _OpenStream()
        self._calls.register_stream(stream, None)
        self._count += 1
        working = asyncio.ensure_future(work())
        try:
            await asyncio.wait([working, stream.ended], return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                stream.ended.result()
            await working
        finally:
            self._count -= 1
            self._calls.unregister_stream(stream)
            stream.ended.cancel()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)


class _OpenStream:
    def __init__(self) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end(self, error: TqError) -> None:
        if not self.ended.done():
            self.ended.set_exception(error)
