"""Lists, reads and deletes the dead letters of StackDuck's queue, with requests that any backend serves."""

from functools import partial

from tq.broker.api.parser_process import ParserProcess, is_slow_to_parse
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.job_views import message_of
from tq.broker.stackduck.model.dead_letters import Failure, dead_job_of
from tq.broker.stackduck.model.names import QUEUE
from tq.broker.stackduck.model.payloads import NormalisedJson
from tq.errors import InvalidStatus, TaskNotFound
from tq.messages import Changed, ForgetMany, GetTask, ListTasks, TaskPage
from tq.model.ids import to_text
from tq.model.task import DEAD_LETTER, TaskView
from tq.proto import stackduck_dead_letters_pb2 as pb

LETTERS_BYTES_MAX = 4 * 1024 * 1024 - 16 * 1024
"""The largest total size of the dead letters in a response.

gRPC clients refuse a message over 4 MiB by default; the rest is for framing.
"""
_REQUESTS = frozenset({ListTasks, GetTask, ForgetMany})
"""The requests that are made for any caller allowed to work on jobs, for this queue's dead letters."""


class DeadLetterAccess:
    """Serves one call, whose permission and rate limit have been checked. Methods raise TqError."""

    def __init__(self, service: Service, caller: Caller, parser: ParserProcess) -> None:
        self._service = service
        self._caller = caller._replace(extra_requests=_REQUESTS, is_charged=True)
        self._parser = parser

    async def page(self, task_type: str, limit: int, cursor: int = 0) -> tuple[list[Failure], int]:
        """Return up to `limit` letters, oldest job first, and the next cursor, which is 0 at the end.

        Members of workflows are left out, because they can be deleted only with their workflow.
        """
        found: list[Failure] = []
        while True:
            request = ListTasks(
                DEAD_LETTER,
                task_type,
                QUEUE,
                limit - len(found),
                cursor=cursor,
                oldest_first=True,
                with_result=False,
                top_level=True,
            )
            page = await self._service.call(self._caller, request)
            assert isinstance(page, TaskPage)
            found += [(view.task_id, view.ended_ms) for view in page.tasks]
            cursor = page.next_cursor
            if not cursor or len(found) >= limit:
                return found, cursor

    async def read(self, failure: Failure) -> pb.DeadLetter | None:
        """Return a dead letter, or None if it was marked as handled or retried since it was listed."""
        view = await self._find(GetTask(failure[0], with_payload=True))
        if view is None or (view.state, view.ended_ms) != (DEAD_LETTER, failure[1]):
            return None
        if type(view.payload) is not NormalisedJson and is_slow_to_parse(view.payload or b""):
            job = await self._parser.run(partial(dead_job_of, view), self._service.namespace)
        else:
            job = dead_job_of(view)
        letter = pb.DeadLetter(job=message_of(job), failed_at_ms=view.ended_ms)
        if letter.ByteSize() <= LETTERS_BYTES_MAX:
            return letter
        # The client would refuse it on every attempt, and never get to the letters behind it.
        without = message_of(job._replace(payload=""))
        return pb.DeadLetter(job=without, failed_at_ms=view.ended_ms, payload_omitted=True)

    async def delete(self, job_id: bytes, failed_ms: int) -> bool:
        """Delete a letter and return whether it existed. `failed_ms` 0 matches any failure.

        Raises InvalidStatus if the job is not that dead letter.
        """
        if not await self._exists(job_id, failed_ms):
            return False
        changed = await self._service.call(self._caller, ForgetMany((job_id,)))
        assert isinstance(changed, Changed)
        if not changed.done and await self._exists(job_id, failed_ms):
            raise InvalidStatus(
                f"job {to_text(job_id)} was not marked: {changed.reason or 'it changed meanwhile'}"
            )
        return bool(changed.done)

    async def _exists(self, job_id: bytes, failed_ms: int) -> bool:
        """Whether a dead letter exists.

        Raises InvalidStatus if the job exists but is not that dead letter.
        """
        view = await self._find(GetTask(job_id, with_result=False))
        if view is None:
            return False
        if view.state != DEAD_LETTER:
            raise InvalidStatus(f"job {to_text(job_id)} is {view.status}, not a dead letter; it is unchanged")
        if failed_ms not in (0, view.ended_ms):
            raise InvalidStatus(
                f"job {to_text(job_id)} last failed at {view.ended_ms}, not {failed_ms}; read it again"
            )
        return True

    async def _find(self, request: GetTask) -> TaskView | None:
        try:
            view = await self._service.call(self._caller, request)
        except TaskNotFound:
            return None
        assert isinstance(view, TaskView)
        return view if view.queue == QUEUE else None
