"""What the gRPC server needs from grpcio. Every method and callback runs on the event loop."""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

import grpc

Metadata: TypeAlias = Sequence[tuple[str, str]]
Options: TypeAlias = Sequence[tuple[str, int]]


class Status(NamedTuple):
    code: grpc.StatusCode = grpc.StatusCode.OK
    details: str = ""
    trailing: Metadata = ()


class Stream(Protocol):
    """The transport of one call. One receive and one send may be in flight; callbacks never run inline."""

    method: bytes
    metadata: Metadata
    response_metadata: Metadata
    """Sent with the response headers. Empty unless it is set before them."""
    deadline_s: float
    """Wall time; very large if the call has no deadline."""

    def peer(self) -> str: ...

    def receive(self, done: Callable[[bytes | None], None]) -> None:
        """Read a message. `done` gets None once the peer has closed its side or disconnected."""

    def on_close(self, done: Callable[[bool], None]) -> None:
        """Call `done` when the call closes, with True if it was cancelled before its status was sent."""

    def send_headers(self, done: Callable[[bool], None]) -> None:
        """Send the response headers ahead of the first message."""

    def send(self, data: bytes, done: Callable[[bool], None], *, more_follows: bool) -> None:
        """Write a message and report success. With `more_follows` it may be buffered until the next."""

    def finish(self, data: bytes | None, status: Status, done: Callable[[], None]) -> None:
        """Send the last message, if any, and the status."""

    def cancel(self) -> None: ...


class Listener(Protocol):
    port: int

    def replenish(self) -> None:
        """A hint that a call has just finished, so this is a cheap time to prepare for new ones."""

    def shutdown(self) -> asyncio.Future[None]:
        """Stop accepting calls. The future completes when all calls have finished."""

    def cancel_calls(self) -> None: ...


class Runtime(Protocol):
    async def listen(
        self,
        address: str,
        credentials: grpc.ServerCredentials | None,
        options: Options,
        on_call: Callable[[Stream], None],
    ) -> Listener:
        """Start serving. Raises RuntimeError if the address cannot be bound."""

    def poll(self) -> None:
        """Run the callback of an operation that has already completed, if the runtime can."""

    def expect_reply(self) -> None:
        """A hint that a reply is imminent, so that polling may pause briefly."""

    def reply_sent(self) -> None: ...

    async def close(self) -> None:
        """Release the runtime after all its listeners have shut down."""
