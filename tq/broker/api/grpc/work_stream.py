"""The Work stream: a worker's whole connection. For the backend it is the `Peer`.

Rules of the file:
- Two tasks a stream, one reads and one writes, none per delivery: whatever gathers while a message is being written
  leaves in the next one.
- Parts of a request are begun in order and answered through callbacks. Only `register` is waited for, because what
  comes after it goes by the session it opens.
- What a worker says is never refused for want of room: it ends tasks, and its stream would end with what it holds. With the
  door full a stream has one request under way at a time.
- A worker is held by three bounds: unanswered requests and their bytes (then its stream is not read), deliveries it
  does not read (then it is cut, by size or by time), and its own capacity.
- However a stream ends, `disconnected` is told once, and the grace of the session begins.

One WorkRequest under way: its parts are answered one by one, the whole of it once.

What a worker's stream has to say, gathered while the message before is on its way, and cut into messages.

Rules of the file:
- A message holds at most MESSAGE_TASKS deliveries and about MESSAGE_BYTES of them, so that clients that keep their
  library's limit of 4 MiB can read all but the largest payloads.
- What waits is counted in bytes; `is_full` says when a reader is too slow for it. The number of deliveries is bounded
  by the worker's own capacity.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from tq.broker.api.grpc import decode
from tq.broker.api.grpc.dispatch import Calls, Context, parse
from tq.broker.api.grpc.encode import stamp
from tq.broker.api.grpc.runtime.call import EOF, Handler
from tq.broker.service import Caller
from tq.errors import BrokerUnavailable, TqError
from tq.ids import to_text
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
from tq.proto import taskqueue_pb2 as pb


class Parts:
    """Counts the parts that are not answered yet and gathers what they came to.

    on_done: called once, with the answer to send or None, when the last part is answered and `close` was called.
    """

    __slots__ = ("_answer", "_is_noteworthy", "_on_done", "_open")

    def __init__(self, request_id: int, on_done: Callable[[pb.WorkAnswer | None], None]) -> None:
        self._answer = pb.WorkAnswer(request_id=request_id)
        self._is_noteworthy = request_id != 0
        self._on_done = on_done
        self._open = 1  # the message itself, until all its parts have been begun

    def begin(self) -> None:
        """One more part is on its way."""
        self._open += 1

    def end(self, reply: Reply | TqError) -> None:
        """A part that has nothing to tell but an error."""
        if isinstance(reply, TqError):
            self.refuse(reply)
        self.close()

    def settled(self, asked: Settle | Extend, reply: Reply | TqError) -> None:
        """Settlements or extensions: those that no longer were this worker's are told."""
        if isinstance(reply, Settled) and any(reply.codes):
            self._is_noteworthy = True
            leases = [(item[0], item[1]) for item in asked.items]
            self._lose(
                lease for lease, code in zip(leases, reply.codes, strict=True) if code == SETTLED_LEASE_LOST
            )
        self.end(reply)

    def registered(self, reply: Registered) -> None:
        """A register part, which is always worth an answer."""
        self._is_noteworthy = True
        self._answer.registered.grace_seconds = reply.grace_ms / 1000
        self._lose(reply.lost)

    def _lose(self, leases: Iterable[tuple[bytes, int]]) -> None:
        self._answer.lost.extend(pb.Lease(task_id=to_text(task_id), token=token) for task_id, token in leases)

    def refuse(self, error: TqError) -> None:
        """A part failed; the first that did is told."""
        self._is_noteworthy = True
        if not self._answer.HasField("error"):
            self._answer.error.code = error.code
            self._answer.error.outcome = str(error.outcome)
            self._answer.error.text = error.text
            self._answer.error.retry_after_ms = error.retry_after_ms

    def close(self) -> None:
        """One part, or the message itself, is done."""
        self._open -= 1
        if not self._open:
            self._on_done(self._answer if self._is_noteworthy else None)


MESSAGE_TASKS = 1_000
MESSAGE_BYTES = 1024 * 1024
OVERHEAD_BYTES = 200
"""A delivery without its payload and metadata, roughly."""


class Outbox:
    """bytes_max: from so many bytes of waiting deliveries on, it is full."""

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
        """Of deliveries, about."""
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
        """The broker stops."""
        self._draining = pb.Draining(retry_after_ms=retry_after_ms, reason=reason)

    def drain(self, reason: str) -> None:
        """The worker is to go."""
        self._drain = pb.Drain(reason=reason)

    def next_message(self) -> bytes | None:
        """The next message's bytes, or None when there is nothing to say."""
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
        made: list[pb.Delivery] = []
        size = 0
        while self._deliveries and len(made) < MESSAGE_TASKS:
            next_size = _size_of(self._deliveries[0])
            if made and size + next_size > MESSAGE_BYTES:
                break
            size += next_size
            made.append(_delivery(self._deliveries.popleft()))
        self._bytes -= size
        return made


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


# In use; closed on the worker's side; over, but for the message that is being written.
_OPEN, _ANSWERING, _LEAVING = range(3)

REQUESTS_MAX = 1_000
"""Unanswered requests of one stream at which it is read no further; a worker that settles more batches."""

FIRST_WORD_S = 1.0
"""A stream that is refused waits so long for its first message."""
HEARD_MAX = 32
"""Streams that do so at a time; more are refused at once. The first message may be a large one."""


class Work:
    """Opens and serves the streams."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._heard_now = 0

    def handlers(self) -> dict[str, Handler]:
        """method name -> handler"""
        return {"Work": self._calls.two_way(self.serve)}

    async def serve(self, context: Context) -> None:
        stream = WorkStream(self._calls, context)
        try:
            stream.caller = await self._calls.permit(context, Register, stream)
        except TqError:
            await self._hear(context)
            raise
        self._calls.hold(stream, stream.caller)
        try:
            await stream.run()
        finally:
            self._calls.release(stream)
            self._calls.service.disconnected(stream)

    async def _hear(self, context: Context) -> None:
        """Let the worker say something before it is refused.

        grpcio's own client takes a write to a stream that has ended for an error of its core, and shows that one.
        """
        if self._heard_now >= HEARD_MAX:
            return
        self._heard_now += 1
        try:
            async with asyncio.timeout(FIRST_WORD_S):
                await context.read()
        except TimeoutError:
            return
        finally:
            self._heard_now -= 1


class WorkStream:
    """One worker."""

    caller: Caller  # set before all else, as soon as it is known who it is

    def __init__(self, calls: Calls, context: Context) -> None:
        self._calls = calls
        self._context = context
        self._outbox = Outbox(calls.limits.out_max_bytes)
        self._ready = asyncio.Event()
        self._has_room = asyncio.Event()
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
    def is_behind(self) -> bool:
        return self._outbox.waiting_bytes > self._calls.limits.out_high_bytes

    def dismiss(self, error: TqError) -> None:
        self.end(error)

    def end(self, error: TqError) -> None:
        if not self._over.done():
            self._over.set_exception(error)

    async def run(self) -> None:
        """Until the worker closes its side, leaves, or is told to go. Raises what the stream ends with."""
        loop = asyncio.get_running_loop()
        reader, writer = loop.create_task(self._read()), loop.create_task(self._write())
        sides: list[asyncio.Future[None]] = [self._over, reader, writer]
        try:
            await asyncio.wait(sides, return_when=asyncio.FIRST_COMPLETED)
            if reader.done() and reader.exception() is None:
                # It has closed its side; what it asked for is still answered.
                self._go_to(_ANSWERING)
                await asyncio.wait([self._over, writer], return_when=asyncio.FIRST_COMPLETED)
            # The status has to wait for the message that is on its way.
            self._go_to(_LEAVING)
            await asyncio.wait([writer])
            for side in (writer, *sides):
                if side.done():
                    side.result()
        finally:
            for side in sides:
                side.cancel()
            await asyncio.gather(*sides, return_exceptions=True)

    def _go_to(self, stage: int) -> None:
        self._stage = stage
        self._ready.set()

    # ------------------------------------------------------------ reading

    async def _read(self) -> None:
        while (data := await self._context.read()) is not EOF:
            request = parse(pb.WorkRequest, data)
            await self._take(request, len(data))
            while self._is_over_limit():
                self._has_room.clear()
                await self._has_room.wait()

    def _is_over_limit(self) -> bool:
        return (
            self._unanswered >= REQUESTS_MAX
            or self._unanswered_bytes > self._calls.limits.bytes_in_flight_max
            or (self._unanswered > 0 and self._calls.is_full)
        )

    async def _take(self, request: pb.WorkRequest, size: int) -> None:
        self._unanswered += 1
        self._unanswered_bytes += size
        self._calls.take(size)
        parts = Parts(request.request_id, partial(self._answer, size))
        try:
            if request.HasField("register"):
                reply = await self._calls.service.call(self.caller, decode.register_of(request.register))
                assert isinstance(reply, Registered)
                parts.registered(reply)
            self._begin_parts(request, parts)
        except TqError as error:
            parts.refuse(error)
        finally:
            parts.close()

    def _begin_parts(self, request: pb.WorkRequest, parts: Parts) -> None:
        if request.settlements:
            self._begin_leases(decode.settle_of(request), parts)
        if request.extensions:
            self._begin_leases(decode.extend_of(request), parts)
        if request.HasField("capacity"):
            self._begin(decode.capacity_of(request), parts)
        if request.HasField("heartbeat"):
            self._begin(decode.heartbeat_of(request.heartbeat), parts)
        if request.deregister:
            self._begin(Deregister(), parts)

    def _begin_leases(self, request: Settle | Extend, parts: Parts) -> None:
        parts.begin()
        self._calls.service.handle(self.caller, request, partial(parts.settled, request))

    def _begin(self, request: Request, parts: Parts) -> None:
        parts.begin()
        self._calls.service.handle(self.caller, request, parts.end)

    def _answer(self, size: int, answer: pb.WorkAnswer | None) -> None:
        self._unanswered -= 1
        self._unanswered_bytes -= size
        self._calls.give_back(size)
        self._has_room.set()
        if answer is not None:
            self._outbox.answer(answer)
        self._ready.set()

    # ------------------------------------------------------------ writing

    async def _write(self) -> None:
        while not self._has_said_all():
            await self._ready.wait()
            self._ready.clear()
            while self._stage != _LEAVING and (data := self._outbox.next_message()) is not None:
                await self._calls.write(self._context, data)

    def _has_said_all(self) -> bool:
        return self._stage == _LEAVING or (self._stage == _ANSWERING and not self._unanswered)
