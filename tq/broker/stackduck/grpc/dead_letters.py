"""The methods of `stackduck.DeadLetterService`.

Reading a letter changes nothing, and marking it deletes its job. Nothing else is stored, so any broker can
serve any call. Every failure is a gRPC status.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from math import inf

from tq.broker.api.grpc.decode import read_id
from tq.broker.api.grpc.dispatch import Context, GrpcDispatcher, parse
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.api.parser_process import ParserProcess
from tq.broker.service import Caller
from tq.broker.stackduck.grpc.dead_letter_access import LETTERS_BYTES_MAX, DeadLetterAccess
from tq.broker.stackduck.model.dead_letters import Failure, Redelivery
from tq.broker.stackduck.model.names import task_type_of
from tq.errors import BadRequest, BrokerUnavailable, TqError
from tq.messages import Claim
from tq.model.limits import PAGE_TASKS_MAX
from tq.model.task import NAME_CHARS_MAX
from tq.proto import stackduck_dead_letters_pb2 as pb

JOB_TYPES_MAX = 100
"""The most job types per call. Each type costs a query."""
POLL_LETTERS_DEFAULT = 100
STREAM_LETTERS_MAX = 10_000
"""The most dead letters that one stream has sent and that are not yet marked as handled.

Its job types have equal shares, of at most PAGE_TASKS_MAX each.
"""
REDELIVER_S = 30.0
SCAN_INTERVAL_S = 1.0
SCAN_BACKOFF_FACTOR = 10
"""The least time between a stream's scans for dead letters, as a multiple of a scan's duration."""
SCAN_PAUSE_S_MAX = 3.0
"""The longest delay that a stalled scan causes to the next."""
_CURSOR = re.compile(r"(\d{1,2})\.(\d{1,18})", re.ASCII)
"""The format of a cursor: the position in the job types, and the backend's cursor within that type."""


class DeadLetters:
    """The dead-letter service, to be added to the gRPC server."""

    name = pb.DESCRIPTOR.services_by_name["DeadLetterService"].full_name

    def __init__(self, calls: GrpcDispatcher) -> None:
        self._calls = calls
        self._parser = ParserProcess(waiting_bytes_max=inf)  # each call waits for one payload at a time
        self._streams: set[_Stream] = set()

    def handlers(self) -> dict[str, Handler]:
        return {
            "PollDeadLetters": self._calls.unary(self.poll),
            "StreamDeadLetters": self._calls.streaming(self.stream),
            "MarkDeadLetterHandled": self._calls.unary(self.mark),
        }

    def stop(self) -> None:
        for stream in self._streams:
            stream.end(BrokerUnavailable("the broker is stopping"))
        self._parser.close()

    async def poll(self, context: Context, data: bytes) -> pb.PollDeadLettersResponse:
        caller = await self._admit_reader(context)
        request = parse(pb.PollDeadLettersRequest, data)
        task_types = _task_types_of(request.job_types)
        if not 0 <= request.limit <= PAGE_TASKS_MAX:
            raise BadRequest(f"limit: {request.limit} is out of range; 0 to {PAGE_TASKS_MAX}")
        position, cursor = _read_cursor(request.cursor, len(task_types))
        page = _Page(
            DeadLetterAccess(context.service, caller, self._parser), request.limit or POLL_LETTERS_DEFAULT
        )
        while position < len(task_types) and not page.is_full:
            cursor, is_finished = await page.add(task_types[position], cursor)
            position += is_finished
        next_cursor = f"{position}.{cursor}" if position < len(task_types) else ""
        return pb.PollDeadLettersResponse(dead_letters=page.letters, next_cursor=next_cursor)

    async def stream(self, context: Context, data: bytes) -> None:
        caller = await self._admit_reader(context)
        task_types = _task_types_of(parse(pb.StreamDeadLettersRequest, data).job_types)
        stream = _Stream(DeadLetterAccess(context.service, caller, self._parser), task_types)
        with self._calls.connected(context, stream, caller):
            self._streams.add(stream)
            try:
                await stream.run(context)
            finally:
                self._streams.discard(stream)

    async def mark(self, context: Context, data: bytes) -> pb.MarkDeadLetterHandledResponse:
        """Mark a dead letter as handled, which deletes it.

        Like finishing a job, this is never rate limited.
        """
        caller = await self._calls.permit(context, Claim)
        request = parse(pb.MarkDeadLetterHandledRequest, data)
        job_id = read_id(request.job_id, "job_id")
        if request.failed_at_ms < 0:
            raise BadRequest(
                f"failed_at_ms: {request.failed_at_ms} is negative; send that of the letter, or 0"
            )
        access = DeadLetterAccess(context.service, caller, self._parser)
        return pb.MarkDeadLetterHandledResponse(existed=await access.delete(job_id, request.failed_at_ms))

    async def _admit_reader(self, context: Context) -> Caller:
        """Check the permission, and count the whole call as one request against the rate limit."""
        caller = await self._calls.permit(context, Claim)
        if refusal := context.service.charge(caller):
            raise refusal
        return caller


class _Page:
    """The letters of one poll, bounded in number and bytes."""

    def __init__(self, access: DeadLetterAccess, limit: int) -> None:
        self._access = access
        self._limit = limit
        self._bytes = 0
        self.letters: list[pb.DeadLetter] = []

    @property
    def is_full(self) -> bool:
        return len(self.letters) >= self._limit or self._bytes > LETTERS_BYTES_MAX

    async def add(self, task_type: str, cursor: int) -> tuple[int, bool]:
        """Add letters from `cursor` on. Returns the next cursor, and whether the type has no more."""
        failures, next_cursor = await self._access.page(task_type, self._limit - len(self.letters), cursor)
        for count, failure in enumerate(failures):
            letter = await self._access.read(failure)
            if letter is None:
                continue
            self._bytes += letter.ByteSize()
            if self._bytes > LETTERS_BYTES_MAX:
                if not count:
                    return cursor, False
                # Only the end of a page has a cursor.
                _, next_cursor = await self._access.page(task_type, count, cursor)
                break
            self.letters.append(letter)
        return next_cursor, not next_cursor


class _Stream:
    """One StreamDeadLetters call. It scans, because StackDuck servers announce no dead letters."""

    def __init__(self, access: DeadLetterAccess, task_types: Sequence[str]) -> None:
        self._access = access
        self._task_types = task_types
        self._redelivery = Redelivery(REDELIVER_S)
        self._error: TqError | None = None
        self._ended = asyncio.Event()

    def end(self, error: TqError) -> None:
        self._error = error
        self._ended.set()

    async def run(self, context: Context) -> None:
        """Send letters until an error ends the stream."""
        now_s = asyncio.get_running_loop().time
        # Some clients, such as tonic, do not return from the call until the headers arrive.
        await context.send_headers()
        while self._error is None:
            began_s = now_s()
            unmarked = await self._scan()
            interval_s = scan_interval_s(now_s() - began_s)
            for failure in self._redelivery.due(unmarked, now_s()):
                if self._ended.is_set():
                    break
                if (letter := await self._access.read(failure)) is not None:
                    await context.write(letter.SerializeToString())
                    self._redelivery.record_sent(failure, now_s())
            with suppress(TimeoutError):
                async with asyncio.timeout_at(began_s + interval_s):
                    await self._ended.wait()
        raise self._error

    async def _scan(self) -> list[Failure]:
        share = min(STREAM_LETTERS_MAX // len(self._task_types), PAGE_TASKS_MAX)
        unmarked: list[Failure] = []
        for task_type in self._task_types:
            unmarked += (await self._access.page(task_type, share))[0]
        return unmarked


def scan_interval_s(scan_s: float) -> float:
    """Return the time from the start of a scan that took this long to the start of the next."""
    return min(max(SCAN_INTERVAL_S, SCAN_BACKOFF_FACTOR * scan_s), scan_s + SCAN_PAUSE_S_MAX)


def _task_types_of(job_types: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct task types. Raises BadRequest."""
    if not 1 <= len(job_types) <= JOB_TYPES_MAX:
        raise BadRequest(f"job_types: {len(job_types)} items; 1 to {JOB_TYPES_MAX}")
    task_types = []
    for job_type in dict.fromkeys(job_types):
        # Escaping only lengthens a name, and would take seconds for one of megabytes.
        task_types.append(task_type_of(job_type[: NAME_CHARS_MAX + 1]))
        if len(task_types[-1]) > NAME_CHARS_MAX:
            raise BadRequest(
                f"job_types: {job_type[:40]!r}... is too long; at most {NAME_CHARS_MAX} characters"
            )
    return tuple(task_types)


def _read_cursor(text: str, type_count: int) -> tuple[int, int]:
    """Parse a cursor. Raises BadRequest."""
    found = _CURSOR.fullmatch(text or "0.0")
    if found is None or int(found[1]) >= type_count:
        raise BadRequest(f"cursor: {text[:40]!r} is not a next_cursor of a call with these job_types")
    return int(found[1]), int(found[2])
