"""The fallback runtime, on grpcio's public `grpc.aio` API. It works with any release but is slower."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc

from tq.broker.api.grpc.runtime.interfaces import Metadata, Options, Status, Stream


class AioRuntime:
    """Serves gRPC through grpcio's public API. grpc.aio does its own polling, so the hints have no effect."""

    async def listen(
        self,
        address: str,
        credentials: grpc.ServerCredentials | None,
        options: Options,
        on_call: Callable[[Stream], None],
    ) -> AioListener:
        server = grpc.aio.server(handlers=(_AnyMethod(on_call),), options=options)
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
        await server.start()
        return AioListener(server, port)

    def poll(self) -> None:
        pass

    def expect_reply(self) -> None:
        pass

    def reply_sent(self) -> None:
        pass

    async def close(self) -> None:
        pass


class AioListener:
    GRACE_S_MAX = 3600.0
    """Longer than any shutdown: the caller ends the grace period with `cancel_calls`."""

    def __init__(self, server: grpc.aio.Server, port: int) -> None:
        self.port = port
        self._server = server
        self._cancelling: asyncio.Future[None] | None = None

    def replenish(self) -> None:
        pass

    def shutdown(self) -> asyncio.Future[None]:
        return asyncio.ensure_future(self._server.stop(self.GRACE_S_MAX))

    def cancel_calls(self) -> None:
        self._cancelling = asyncio.ensure_future(self._server.stop(None))


class _AnyMethod(grpc.GenericRpcHandler):
    """Treats every call as a bidirectional stream of bytes, which is the same on the wire."""

    def __init__(self, on_call: Callable[[Stream], None]) -> None:
        self._on_call = on_call

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        async def serve(_requests: object, context: Any) -> None:
            stream = AioStream(handler_call_details.method, context)
            self._on_call(stream)
            await stream.run()

        return grpc.stream_stream_rpc_method_handler(serve)


class AioStream:
    def __init__(self, method: str, context: Any) -> None:
        remaining = context.time_remaining()
        self.method = method.encode()
        self.metadata: Metadata = context.invocation_metadata() or ()
        self.response_metadata: Metadata = ()
        self._sent_headers = False
        self.deadline_s: float = math.inf if remaining is None else time.time() + remaining
        self._context = context
        self._peer: str = context.peer()
        self._operations: set[asyncio.Future[Any]] = set()
        loop = asyncio.get_running_loop()
        self._status: asyncio.Future[Status] = loop.create_future()
        self._closed: asyncio.Future[bool] = loop.create_future()

    async def run(self) -> None:
        """Wait for the status. grpcio sends it on return, and cancels this coroutine if the peer leaves."""
        was_cancelled = True
        try:
            status = await self._status
            self._context.set_code(status.code)
            self._context.set_details(status.details)
            self._context.set_trailing_metadata(tuple(status.trailing))
            was_cancelled = status.code is grpc.StatusCode.CANCELLED
        finally:
            self._closed.set_result(was_cancelled)

    def peer(self) -> str:
        return self._peer

    def receive(self, done: Callable[[bytes | None], None]) -> None:
        self._start(self._context.read, lambda data: done(data if isinstance(data, bytes) else None))

    def on_close(self, done: Callable[[bool], None]) -> None:
        self._closed.add_done_callback(lambda closed: done(closed.result()))

    def send_headers(self, done: Callable[[bool], None]) -> None:
        self._sent_headers = True
        send = partial(self._context.send_initial_metadata, self.response_metadata)
        self._start(send, lambda error: done(error is None))

    def send(self, data: bytes, done: Callable[[bool], None], *, more_follows: bool) -> None:
        if self._owes_headers:
            self.send_headers(lambda _: self.send(data, done, more_follows=more_follows))
        else:
            self._start(partial(self._context.write, data), lambda error: done(error is None))

    def finish(self, data: bytes | None, status: Status, done: Callable[[], None]) -> None:
        self.on_close(lambda _: done())
        if data is not None:
            self.send(data, lambda _: self._set_status(status), more_follows=False)
        elif self._owes_headers:
            self.send_headers(lambda _: self._set_status(status))
        else:
            self._set_status(status)

    @property
    def _owes_headers(self) -> bool:
        """grpcio sends empty headers by itself."""
        return bool(self.response_metadata) and not self._sent_headers

    def cancel(self) -> None:
        """grpc.aio cannot reset a stream, so the status waits behind any unread message."""
        self._set_status(Status(grpc.StatusCode.CANCELLED))

    def _set_status(self, status: Status) -> None:
        if not self._status.done():
            self._status.set_result(status)

    def _start(self, operation: Callable[[], Awaitable[object]], done: Callable[[object], None]) -> None:
        """Run an operation and pass its result or its exception to `done`."""

        def completed(task: asyncio.Future[object]) -> None:
            self._operations.discard(task)
            if not task.cancelled():
                done(task.exception() or task.result())

        task = asyncio.ensure_future(operation())
        self._operations.add(task)
        task.add_done_callback(completed)
