"""The Work stream, which is a gRPC worker's whole connection and its `Peer` for the backend.

- Each stream has a reader task and a writer task. Output that accumulates during a write goes in the next
  message.
- The parts of a request start in order. Only `register` is awaited, because the others need its session.
- Worker requests are never rejected for lack of memory, since they finish tasks. At the limit, a stream has
  one request in flight at a time.
- Reading pauses while too many requests are unanswered. A worker that stops reading is disconnected.
- However the stream ends, the backend is notified once and the session's grace period starts.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial

from tq.broker.api.grpc import decode
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.grpc.encode import stamp
from tq.broker.api.grpc.runtime.call import EOF, Handler
from tq.broker.service import Caller
from tq.errors import BrokerUnavailable, TqError
from tq.messages import (
    SETTLED_LEASE_LOST,
    Abort,
    Deliver,
    Delivery,
    Deregister,
    Drain,
    Draining,
    Extend,
    Push,
    Register,
    Registered,
    Reply,
    Request,
    Settle,
    Settled,
)
from tq.model.ids import to_text
from tq.proto import taskqueue_pb2 as pb


class PendingAnswer:
    """Collects the replies to the parts of one WorkRequest.

    After the last reply and `close`, `on_done` gets the WorkAnswer, or None if none needs sending.
    """

    __slots__ = ("_answer", "_must_send", "_on_done", "_open")

    def __init__(self, request_id: int, on_done: Callable[[pb.WorkAnswer | None], None]) -> None:
        self._answer = pb.WorkAnswer(request_id=request_id)
        self._must_send = request_id != 0
        self._on_done = on_done
        self._open = 1  # the message itself, until all its parts have been begun

    def begin(self) -> None:
        self._open += 1

    def end(self, reply: Reply | TqError) -> None:
        """Record the reply to a part that reports only errors."""
        if isinstance(reply, TqError):
            self.refuse(reply)
        self.close()

    def settled(self, request: Settle | Extend, reply: Reply | TqError) -> None:
        """Record the reply to settlements or extensions, listing lost leases."""
        if isinstance(reply, Settled) and any(reply.codes):
            self._must_send = True
            leases = [(item[0], item[1]) for item in request.items]
            self._lose(
                lease for lease, code in zip(leases, reply.codes, strict=True) if code == SETTLED_LEASE_LOST
            )
        self.end(reply)

    def registered(self, reply: Registered) -> None:
        """Record a registration, which is always answered."""
        self._must_send = True
        self._answer.registered.grace_seconds = reply.grace_ms / 1000
        self._lose(reply.lost)

    def _lose(self, leases: Iterable[tuple[bytes, int]]) -> None:
        self._answer.lost.extend(pb.Lease(task_id=to_text(task_id), token=token) for task_id, token in leases)

    def refuse(self, error: TqError) -> None:
        """Record a failed part. Only the first error is reported."""
        self._must_send = True
        if not self._answer.HasField("error"):
            self._answer.error.code = error.code
            self._answer.error.outcome = str(error.outcome)
            self._answer.error.text = error.text
            self._answer.error.retry_after_ms = error.retry_after_ms

    def close(self) -> None:
        """Note that one part, or the message itself, is done."""
        self._open -= 1
        if not self._open:
            self._on_done(self._answer if self._must_send else None)


MESSAGE_TASKS = 1_000
MESSAGE_BYTES = 1024 * 1024
OVERHEAD_BYTES = 200
"""The approximate size of a delivery without its payload and metadata."""


class Outbox:
    """Buffers a stream's output. Messages stay near 1 MiB, to fit clients' default limit of 4 MiB."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._deliveries: deque[Delivery] = deque()
        self._answers: list[pb.WorkAnswer] = []
        self._aborts: list[pb.Abort] = []
        self._draining: pb.Draining | None = None
        self._drain: pb.Drain | None = None

    @property
    def is_full(self) -> bool:
        return self._bytes > self._bytes_max

    @property
    def waiting_bytes(self) -> int:
        """The approximate size of the buffered deliveries."""
        return self._bytes

    def deliver(self, tasks: Iterable[Delivery]) -> None:
        for task in tasks:
            self._deliveries.append(task)
            self._bytes += _size_of(task)

    def abort(self, items: Iterable[tuple[bytes, int, str]]) -> None:
        self._aborts += [
            pb.Abort(task_id=to_text(task_id), token=token, reason=reason) for task_id, token, reason in items
        ]

    def answer(self, answer: pb.WorkAnswer) -> None:
        self._answers.append(answer)

    def stopping(self, retry_after_ms: int, reason: str) -> None:
        """Tell the worker that the broker is stopping."""
        self._draining = pb.Draining(retry_after_ms=retry_after_ms, reason=reason)

    def drain(self, reason: str) -> None:
        """Ask the worker to finish and exit."""
        self._drain = pb.Drain(reason=reason)

    def next_message(self) -> bytes | None:
        """Serialize the next message, or return None if nothing is buffered."""
        if not (self._deliveries or self._answers or self._aborts or self._draining or self._drain):
            return None
        message = pb.WorkResponse(
            answers=self._answers,
            aborts=self._aborts,
            deliveries=self._next_deliveries(),
            draining=self._draining,
            drain=self._drain,
        )
        self._answers, self._aborts, self._draining, self._drain = [], [], None, None
        return message.SerializeToString()

    def _next_deliveries(self) -> list[pb.Delivery]:
        deliveries: list[pb.Delivery] = []
        size = 0
        while self._deliveries and len(deliveries) < MESSAGE_TASKS:
            next_size = _size_of(self._deliveries[0])
            if deliveries and size + next_size > MESSAGE_BYTES:
                break
            size += next_size
            deliveries.append(_delivery(self._deliveries.popleft()))
        self._bytes -= size
        return deliveries


def _size_of(task: Delivery) -> int:
    size = OVERHEAD_BYTES + len(task.payload)
    for name, value in task.metadata.items():
        size += len(name) + len(value)
    return size


def _delivery(task: Delivery) -> pb.Delivery:
    return pb.Delivery(
        task_id=to_text(task.task_id),
        token=task.token,
        task_type=task.task_type,
        payload=task.payload,
        attempt=task.attempt,
        timeout_seconds=task.timeout_ms / 1000,
        queue=task.queue,
        priority=task.priority,
        created_at=stamp(task.created_ms),
        max_retries=task.max_retries,
        metadata=task.metadata,
    )


# Stages: open; half-closed by the worker; finishing the last write.
_OPEN, _ANSWERING, _LEAVING = range(3)

REQUESTS_MAX = 1_000
"""Unanswered requests at which reading from a stream pauses."""

FIRST_MESSAGE_S = 1.0
"""How long a rejected stream waits for its first message."""
REJECTING_MAX = 32
"""Rejected streams that may wait at once, since the first message can be large."""


class Work:
    """Opens and serves the workers' bidirectional gRPC streams."""

    def __init__(self, calls: GrpcDispatcher) -> None:
        self._calls = calls
        self._rejecting = 0
        self._streams: set[WorkStream] = set()
        calls.default_service.output.add_gauge(
            lambda: ((stream.namespace, stream.waiting_bytes) for stream in self._streams)
        )

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        return {"Work": self._calls.bidirectional(self.serve)}

    async def serve(self, context: Context) -> None:
        stream = WorkStream(self._calls, context)
        with ExitStack() as stack:
            try:
                stream.caller = await self._calls.permit(context, Register, stream)
                stack.enter_context(self._calls.connected(context, stream, stream.caller))
            except TqError:
                await self._read_first_message(context)
                raise
            stack.callback(delattr, stream, "caller")  # its `peer` forms a cycle with the stream
            self._streams.add(stream)
            stack.callback(context.service.disconnected, stream)
            stack.callback(self._streams.remove, stream)
            await stream.run()

    async def _read_first_message(self, context: Context) -> None:
        """Read one message before rejecting the stream.

        Otherwise grpcio's client reports its failed write instead of our status.
        """
        if self._rejecting >= REJECTING_MAX:
            return
        self._rejecting += 1
        try:
            async with asyncio.timeout(FIRST_MESSAGE_S):
                await context.read()
        except TimeoutError:
            return
        finally:
            self._rejecting -= 1


class WorkStream:
    """One worker's bidirectional gRPC stream."""

    caller: Caller  # set after authentication

    def __init__(self, calls: GrpcDispatcher, context: Context) -> None:
        self._calls = calls
        self._context = context
        self.output = calls.default_service.output
        self._outbox = Outbox(calls.limits.out_max_bytes)
        self._ready = asyncio.Event()
        self._can_read = asyncio.Event()
        self._unanswered = 0
        self._unanswered_bytes = 0
        self._over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._stage = _OPEN

    def push(self, push: Push) -> None:
        if isinstance(push, Deliver):
            if self._outbox.is_full:
                self.end(BrokerUnavailable("the worker does not read, and its tasks take too much memory"))
                return
            self._outbox.deliver(push.tasks)
        elif isinstance(push, Abort):
            self._outbox.abort(push.items)
        elif isinstance(push, Draining):
            self._outbox.stopping(push.retry_after_ms, push.reason)
        elif isinstance(push, Drain):
            self._outbox.drain(push.reason)
        self._ready.set()

    @property
    def waiting_bytes(self) -> int:
        return self._outbox.waiting_bytes

    @property
    def namespace(self) -> str:
        return self._context.namespace

    @property
    def is_behind(self) -> bool:
        return self._outbox.waiting_bytes > self._calls.limits.out_high_bytes

    def dismiss(self, error: TqError) -> None:
        self.end(error)

    def end(self, error: TqError) -> None:
        if not self._over.done():
            self._over.set_exception(error)

    async def run(self) -> None:
        """Serve until the worker disconnects or the stream is ended. Raises the stream's error."""
        loop = asyncio.get_running_loop()
        reader, writer = loop.create_task(self._read()), loop.create_task(self._write())
        sides: list[asyncio.Future[None]] = [self._over, reader, writer]
        try:
            await asyncio.wait(sides, return_when=asyncio.FIRST_COMPLETED)
            if reader.done() and reader.exception() is None:
                # The worker has half-closed, but its requests still get their answers.
                self._set_stage(_ANSWERING)
                await asyncio.wait([self._over, writer], return_when=asyncio.FIRST_COMPLETED)
            # The status must wait for the write in flight.
            self._set_stage(_LEAVING)
            await asyncio.wait([writer])
            for side in (writer, *sides):
                if side.done():
                    side.result()
        finally:
            for side in sides:
                side.cancel()
            await asyncio.gather(*sides, return_exceptions=True)

    def _set_stage(self, stage: int) -> None:
        self._stage = stage
        self._ready.set()

    # ------------------------------------------------------------ reading

    async def _read(self) -> None:
        while (data := await self._context.read()) is not EOF:
            request = parse(pb.WorkRequest, data)
            await self._take(request, len(data))
            while self._is_over_limit():
                self._can_read.clear()
                await self._can_read.wait()

    def _is_over_limit(self) -> bool:
        return (
            self._unanswered >= REQUESTS_MAX
            or self._unanswered_bytes > self._calls.limits.bytes_in_flight_max
            or (self._unanswered > 0 and self._calls.refuse_if_full(self.namespace) is not None)
        )

    async def _take(self, request: pb.WorkRequest, size: int) -> None:
        self._unanswered += 1
        self._unanswered_bytes += size
        self._calls.reserve_bytes(self.namespace, size)
        parts = PendingAnswer(request.request_id, partial(self._answer, size))
        try:
            if request.HasField("register"):
                reply = await self._context.service.call(self.caller, decode.register_of(request.register))
                assert isinstance(reply, Registered)
                parts.registered(reply)
            self._begin_parts(request, parts)
        except TqError as error:
            parts.refuse(error)
        finally:
            parts.close()

    def _begin_parts(self, request: pb.WorkRequest, parts: PendingAnswer) -> None:
        if request.settlements:
            self._begin_leases(decode.settle_of(request), parts)
        if request.extensions:
            self._begin_leases(decode.extend_of(request), parts)
        if request.HasField("capacity") or request.exiting:
            self._begin(decode.capacity_of(request), parts)
        if request.HasField("heartbeat"):
            self._begin(decode.heartbeat_of(request.heartbeat), parts)
        if request.deregister:
            self._begin(Deregister(), parts)

    def _begin_leases(self, request: Settle | Extend, parts: PendingAnswer) -> None:
        parts.begin()
        self._context.service.handle(self.caller, request, partial(parts.settled, request))

    def _begin(self, request: Request, parts: PendingAnswer) -> None:
        parts.begin()
        self._context.service.handle(self.caller, request, parts.end)

    def _answer(self, size: int, answer: pb.WorkAnswer | None) -> None:
        self._unanswered -= 1
        self._unanswered_bytes -= size
        self._calls.release_bytes(self.namespace, size)
        self._can_read.set()
        if answer is not None:
            self._outbox.answer(answer)
        self._ready.set()

    # ------------------------------------------------------------ writing

    async def _write(self) -> None:
        while not self._is_done_writing():
            await self._ready.wait()
            self._ready.clear()
            while self._stage != _LEAVING and (data := self._outbox.next_message()) is not None:
                await self._calls.write(self._context, data)

    def _is_done_writing(self) -> bool:
        return self._stage == _LEAVING or (self._stage == _ANSWERING and not self._unanswered)
