"""Streams and listeners on grpcio's C core. This is the only module that uses grpcio's private names.

`grpc.aio.server` accepts one call at a time and creates four tasks for each, which costs more than the rest
of a submit. The names used here are those of grpcio's own synchronous server. The gRPC integration tests are
the contract: run them on a new grpcio release before raising its bound in pyproject.toml.

Each operation's tag is a callable that receives its completion event. The core never blocks in these calls
and completes every operation, with `success` false if the call has ended.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import grpc
from grpc._cython import cygrpc  # type: ignore[attr-defined]

NO_FLAGS = 0
ACCEPT_SLOTS = 128
"""Calls that the core can deliver between two polls. Further ones wait inside it."""


type Metadata = Sequence[tuple[str, str]]
type Options = Sequence[tuple[str, int]]


class Status(NamedTuple):
    code: grpc.StatusCode = grpc.StatusCode.OK
    details: str = ""
    trailing: Metadata = ()


def completion_queue() -> Any:
    return cygrpc.CompletionQueue()


def next_event(queue: Any) -> Any:
    """Block until an event arrives, without holding the GIL."""
    return queue.poll()


def ready_event(queue: Any) -> Any | None:
    event = queue.poll(0.0)
    return None if event.completion_type == cygrpc.CompletionType.queue_timeout else event


def is_shutdown(event: Any) -> bool:
    return bool(event.completion_type == cygrpc.CompletionType.queue_shutdown)


class Listener:
    def __init__(
        self,
        queue: Any,
        address: str,
        credentials: grpc.ServerCredentials | None,
        options: Options,
        on_call: Callable[[Stream], None],
    ) -> None:
        self._queue = queue
        self._on_call = on_call
        self._server = cygrpc.Server(tuple(options), False)
        self._server.register_completion_queue(queue)
        tls = () if credentials is None else (credentials._credentials,)  # type: ignore[attr-defined]
        self.port = int(self._server.add_http2_port(address.encode(), *tls))
        if not self.port:
            raise RuntimeError(f"cannot bind {address}")
        self._is_stopping = False
        self._used_slots = ACCEPT_SLOTS
        self._server.start()
        self.replenish()

    def replenish(self) -> None:
        """A hint that a call has just finished, so this is a cheap time to prepare for new ones."""
        if not self._is_stopping:
            for _ in range(self._used_slots):
                self._server.request_call(self._queue, self._queue, self._on_accept)
            self._used_slots = 0

    def shutdown(self) -> asyncio.Future[None]:
        """Stop accepting calls. The future completes when all calls have finished."""
        stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done(_event: Any) -> None:
            self._server.destroy()
            stopped.set_result(None)

        self._is_stopping = True
        self._server.shutdown(self._queue, done)
        return stopped

    def cancel_calls(self) -> None:
        self._server.cancel_all_calls()

    def _on_accept(self, event: Any) -> None:
        self._used_slots += 1
        if self._used_slots >= ACCEPT_SLOTS // 2:
            self.replenish()
        if event.success:  # false for the unused slots that a shutdown returns
            self._on_call(Stream(event))


class Stream:
    """The transport of one call. One receive and one send may be in flight; callbacks never run inline."""

    __slots__ = (
        "_call",
        "_is_watched",
        "_sent_headers",
        "deadline_s",
        "metadata",
        "method",
        "response_metadata",
    )

    def __init__(self, accepted: Any) -> None:
        self.method: bytes = accepted.call_details.method
        self.metadata: Metadata = accepted.invocation_metadata or ()
        self.response_metadata: Metadata = ()
        """The metadata that is sent with the response headers. Empty unless it is set before them."""
        self.deadline_s: float = accepted.call_details.deadline
        """The call's deadline in wall time, which is very large if it has none."""
        self._call = accepted.call
        self._sent_headers = self._is_watched = False

    def peer(self) -> str:
        peer: bytes | str = self._call.peer()
        return peer.decode() if isinstance(peer, bytes) else peer

    def receive(self, done: Callable[[bytes | None], None]) -> None:
        """Read a message. `done` gets None once the peer has closed its side or disconnected."""
        batch = (cygrpc.ReceiveMessageOperation(NO_FLAGS),)
        self._call.start_server_batch(batch, lambda event: done(event.batch_operations[0].message()))

    def on_close(self, done: Callable[[bool], None]) -> None:
        """Call `done` when the call closes, with True if it was cancelled before its status was sent."""
        self._is_watched = True
        batch = (cygrpc.ReceiveCloseOnServerOperation(NO_FLAGS),)
        self._call.start_server_batch(batch, lambda event: done(event.batch_operations[0].cancelled()))

    def send_headers(self, done: Callable[[bool], None]) -> None:
        """Send the response headers ahead of the first message."""
        self._call.start_server_batch(tuple(self._headers()), lambda event: done(event.success))

    def send(self, data: bytes, done: Callable[[bool], None], *, more_follows: bool) -> None:
        """Write a message and report success. With `more_follows` it may be buffered until the next."""
        # The core does not complete a buffered write that carries the headers.
        flags = cygrpc.WriteFlag.buffer_hint if more_follows and self._sent_headers else NO_FLAGS
        batch = (*self._headers(), cygrpc.SendMessageOperation(data, flags))
        self._call.start_server_batch(batch, lambda event: done(event.success))

    def finish(self, data: bytes | None, status: Status, done: Callable[[], None]) -> None:
        """Send the last message, if any, and the status."""
        batch = self._headers()
        if data is not None:
            batch.append(cygrpc.SendMessageOperation(data, NO_FLAGS))
        trailing, details = tuple(status.trailing) or None, status.details.encode()
        batch.append(cygrpc.SendStatusFromServerOperation(trailing, status.code.value[0], details, NO_FLAGS))
        if not self._is_watched:
            batch.append(cygrpc.ReceiveCloseOnServerOperation(NO_FLAGS))
        self._call.start_server_batch(tuple(batch), lambda _: done())

    def cancel(self) -> None:
        self._call.cancel(grpc.StatusCode.CANCELLED.value[0], "")

    def _headers(self) -> list[Any]:
        if self._sent_headers:
            return []
        self._sent_headers = True
        return [cygrpc.SendInitialMetadataOperation(self.response_metadata or None, NO_FLAGS)]
