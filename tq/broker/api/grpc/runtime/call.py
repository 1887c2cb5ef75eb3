"""The server side of one gRPC call, as its handler sees it.

- A call ends once: with a response, a status or a reset. Later writes raise CallEnded.
- The handler is cancelled if the peer disconnects or its deadline passes.
- One read and one write may be in flight.
- A unary request is read only after authentication. grpcio buffers up to 16 MB of a requested message, but
  only `LOOKAHEAD_BYTES` of others.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeAlias

import grpc

from tq.broker.api.grpc.runtime.completion_queue import Runtime
from tq.broker.api.grpc.runtime.cygrpc import Metadata, Status, Stream
from tq.broker.api.grpc.runtime.response_limit import LARGE_BYTES
from tq.broker.output.budget import OutputBudget
from tq.broker.service import Caller, Service
from tq.errors import BadRequest, TqError, Unsupported
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.telemetry.logs import get_logger

_log = get_logger("grpc")

EOF = grpc.aio.EOF
"""What `read` returns when the peer has closed its side."""
WRITES_PER_TURN = 32
"""How many writes a stream makes before it yields to the event loop. A large write always yields."""
DEADLINE_S_MAX = 1e9
"""The longest time that counts as a deadline. Anything longer means that the call has none."""
INTERNAL_ERROR = "internal error in the broker; see its log"
_OK = Status()


class CallbackHandler(NamedTuple):
    """A unary method that uses callbacks. `begin` must not raise, and must lead to `respond` or `end`."""

    begin: Callable[[Call, bytes], None]


class UnaryRequestHandler(NamedTuple):
    """A coroutine that takes one request and responds or streams."""

    serve: Callable[[Call, bytes], Awaitable[None]]
    needs_key: bool = True


class BidirectionalHandler(NamedTuple):
    """A coroutine that reads a stream of requests from the call."""

    serve: Callable[[Call], Awaitable[None]]


Handler: TypeAlias = CallbackHandler | UnaryRequestHandler | BidirectionalHandler
"""Serves a call. When a coroutine returns, its call ends with OK unless it already has a status."""


class Host(Protocol):
    """What a call needs from its server."""

    runtime: Runtime
    output: OutputBudget

    def now_s(self) -> float:
        """Wall time."""
        ...

    def admit(self, call: Call, then: Callable[[], None]) -> None:
        """Authenticate the call, set `caller`, `service` and `headers`, and call `then`; or reject it."""
        ...

    def refuse(self, call: Call, error: TqError) -> None:
        """End the call with an error's status."""
        ...

    def charge(self, call: Call) -> TqError | None:
        """Count the call towards its namespace's share of the port, and return an error if it is over."""
        ...

    def reserve_response(self, call: Call, size: int) -> TqError | None:
        """Reserve `size` bytes for a response until the call finishes, or return the error to send."""
        ...

    def on_finished(self, call: Call) -> None:
        """Called once, when the call has finished."""
        ...


class CallEnded(Exception):
    """The peer is gone, or the status has been sent."""


class Call:
    """A handler's context. Use it only on the event loop.

    `caller` and `headers` are set for authenticated methods with a single request. `unread_bytes` is the
    size of the message that is being sent, and `writes` counts the streamed ones.
    """

    service: Service
    """The service of the caller's namespace. Set once the call is authenticated."""

    def __init__(self, stream: Stream, handler: Handler | None, host: Host) -> None:
        """Wrap a new call. `handler` is None for an unknown method."""
        # Dropped when an abandoned call finishes, because shutdown waits for all references to it.
        self._stream: Stream | None = stream
        self._metadata = stream.metadata
        self._deadline_s = stream.deadline_s
        self._handler = handler
        self._host = host
        self._task: asyncio.Task[None] | None = None
        self.caller: Caller | None = None
        self.namespace = DEFAULT_NAMESPACE
        self.headers: Mapping[str, str] = {}
        self._awaits_request = False
        self._is_ended = False
        self._is_closed = False
        self._is_watched = False
        self._is_sent = False
        self.writes = self.unread_bytes = 0

    def begin(self) -> None:
        """Serve the call. Never raises."""
        handler = self._handler
        if not isinstance(handler, CallbackHandler):
            self.watch()
        if handler is None:
            self._host.refuse(self, Unsupported("there is no such method"))
        elif isinstance(handler, BidirectionalHandler):
            self._run(handler.serve, self)
        elif isinstance(handler, UnaryRequestHandler) and not handler.needs_key:
            self._receive()
        else:
            self._host.admit(self, self._receive)

    def bind(self, service: Service) -> TqError | None:
        """Set the call's namespace, or return the error to end it with."""
        self.service, self.namespace = service, service.namespace
        return self._host.charge(self)

    @property
    def awaits_request(self) -> bool:
        """Whether the request has yet to arrive."""
        return self._awaits_request and not self._is_ended

    @property
    def awaits_reader(self) -> bool:
        """Whether the peer has yet to read the final response."""
        return self._is_ended and not self._is_sent

    def watch(self) -> None:
        """Start watching for a disconnect. This is deferred, because most calls finish first."""
        if not (self._is_watched or self._is_ended):
            self._is_watched = True
            self._open_stream().on_close(self._on_close)

    def reset(self) -> None:
        """Reset the stream. A status would wait behind the unread data."""
        if self._stream is not None:
            self._stream.cancel()

    def abandon(self) -> None:
        """Release the stream after the server has cancelled all calls."""
        if not self._is_watched:
            self._is_ended = True
            self._stream = None
            self._host.on_finished(self)

    # ------------------------------------------------------------ for handlers

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def set_response_metadata(self, metadata: Metadata) -> None:
        """Set the response's headers, before anything is sent."""
        if self._stream is not None:
            self._stream.response_metadata = metadata

    def peer(self) -> str:
        """The peer's address in gRPC's format: `ipv4:127.0.0.1:4711`."""
        return self._open_stream().peer()

    def time_remaining(self) -> float | None:
        """Seconds until the caller's deadline; None when there is none."""
        seconds = self._deadline_s - self._host.now_s()
        return None if seconds > DEADLINE_S_MAX else max(0.0, seconds)

    async def read(self) -> Any:
        """The next message, or EOF."""
        waiter: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

        self._open_stream().receive(_resolver(waiter))
        data = await waiter
        return EOF if data is None else data

    async def send_headers(self) -> None:
        """Send the response headers before the first message. Raises CallEnded."""
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._open_stream().send_headers(_resolver(waiter))
        if not await waiter:
            raise CallEnded

    async def write(self, data: bytes, *, more_follows: bool = False) -> None:
        """Write a message, waiting for flow control. Raises CallEnded.

        With `more_follows`, it may be buffered until the next write, which must come.
        """
        if self._is_ended or self._is_closed:
            raise CallEnded
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._count_unread(data)
        self._open_stream().send(data, _resolver(waiter), more_follows=more_follows)
        self._host.runtime.poll()
        self.writes += 1
        if waiter.done() and (self.writes % WRITES_PER_TURN == 0 or len(data) > LARGE_BYTES):
            await asyncio.sleep(0)
        if not await waiter:
            raise CallEnded
        self.unread_bytes = 0

    def respond(self, data: bytes) -> None:
        """Send a unary response with status OK. Ignored if the call has ended."""
        if self._is_ended:
            return
        refusal = self._host.reserve_response(self, len(data)) if len(data) > LARGE_BYTES else None
        if refusal is not None:
            self._host.refuse(self, refusal)
        else:
            self._count_unread(data)
            self._finish(data, _OK)

    def end(self, code: grpc.StatusCode, details: str, trailing: Metadata = ()) -> None:
        """End the call with this status. Ignored if it has ended."""
        if not self._is_ended:
            self._finish(None, Status(code, details, trailing))

    def _count_unread(self, data: bytes) -> None:
        self.unread_bytes = len(data)
        self._host.output.charge(len(data))

    def _finish(self, data: bytes | None, status: Status) -> None:
        self._is_ended = True
        if not self._is_watched:
            self._is_closed = True  # no separate close event will come
        self._open_stream().finish(data, status, self._on_sent)
        self._host.runtime.reply_sent()

    def _open_stream(self) -> Stream:
        if self._stream is None:
            raise CallEnded
        return self._stream

    # ------------------------------------------------------------ one handler

    def _receive(self) -> None:
        # The peer may have left during authentication.
        if not (self._is_closed or self._is_ended):
            self._awaits_request = True
            self._open_stream().receive(self._on_request)

    def _on_request(self, data: bytes | None) -> None:
        if self._is_closed or self._is_ended:
            return
        self._awaits_request = False
        handler = self._handler
        if data is None:
            self._host.refuse(self, BadRequest("there was no request"))
        elif isinstance(handler, CallbackHandler):
            self._host.runtime.expect_reply()
            handler.begin(self, data)
        else:
            assert isinstance(handler, UnaryRequestHandler)
            self._run(handler.serve, self, data)

    def _run(self, serve: Callable[..., Awaitable[None]], *arguments: object) -> None:
        self._task = asyncio.get_running_loop().create_task(self._guard(serve, arguments))
        # A task that is cancelled before it starts never runs its own cleanup.
        self._task.add_done_callback(self._on_handler_done)

    async def _guard(self, serve: Callable[..., Awaitable[None]], arguments: tuple[object, ...]) -> None:
        try:
            await serve(*arguments)
        except CallEnded:
            return
        except Exception as error:  # noqa: BLE001  the details go only to the log
            _log.error("call_failed", f"a gRPC handler raised {type(error).__name__}", exc_info=error)
            self.end(grpc.StatusCode.INTERNAL, INTERNAL_ERROR)
        else:
            self.end(grpc.StatusCode.OK, "")

    # ------------------------------------------------------------ its end

    def _on_handler_done(self, task: asyncio.Task[None]) -> None:
        """Reset the call if its handler exited without a status."""
        self._task = None
        # Until it is asked for its error, a cancelled task keeps its frames. Those refer to this call and,
        # in Python 3.14's `asyncio.wait`, to the task.
        with suppress(asyncio.CancelledError):
            task.exception()
        if not self._is_ended:
            self._is_ended = self._is_sent = True
            self.reset()
            self._check_finished()

    def _on_sent(self) -> None:
        self._is_sent = True
        self._check_finished()

    def _on_close(self, was_cancelled: bool) -> None:
        self._is_closed = True
        if was_cancelled and not self._is_ended:
            if self._task is None:
                self._is_ended = self._is_sent = True
                self._stream = None
            else:
                self._task.cancel()
        self._check_finished()

    def _check_finished(self) -> None:
        if self._is_closed and self._is_sent:
            self._host.on_finished(self)


def _resolver(waiter: asyncio.Future[Any]) -> Callable[[object], None]:
    return lambda value: None if waiter.done() else waiter.set_result(value)
