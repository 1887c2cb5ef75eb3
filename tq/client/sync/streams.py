"""The blocking streams client.

Generated from `tq/client/aio/streams.py` by `scripts/unasync.py`. Do not edit.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import cast
from uuid import UUID

from tq.client.info import Restarted, TaskInfo, describe_status
from tq.client.stalled_waits import CHECK_REPLY_S, StallCheck
from tq.client.sync.transport import ClientTransport
from tq.client.sync.waits import clock, pause
from tq.client.text_cipher import NO_CIPHER, TextCipher
from tq.errors import Outcome, TqError
from tq.messages import Emit, GetTask, ReadStream, Reply, Request, StreamPage
from tq.model import ids
from tq.model.parsing import Duration, duration_s
from tq.model.task import COMPLETED, TaskView
from tq.protocol.validate import check_request

POLL_SECONDS = 20.0
"""The longest that one request waits for a value."""
REPLY_SECONDS = 2.0
"""How much longer than its wait a request may take, and so how far an outage can overrun a timeout."""
RETRY_SECONDS = 0.1


class Streams:
    """Reads the values that tasks emit, as msgpack. `Handle.stream` decodes them."""

    def __init__(self, transport: Callable[[], ClientTransport], cipher: TextCipher = NO_CIPHER) -> None:
        self._transport = transport
        self._cipher = cipher

    def read(
        self, task_id: str | UUID, *, after: int = 0, timeout: Duration | None = None
    ) -> Iterator[bytes | Restarted]:
        """Yield a task's values and restart markers in order, until it has ended. It survives reconnects.

        after: how many to skip, markers included.
        timeout: how long to wait for the task to end, counted from the start of the iteration. By default
        there is no limit.
        Raises TaskFailed after the last value of a task that did not complete, TimeoutError or TaskNotFound.
        """
        request = check_request(ReadStream(ids.from_text(task_id), after))
        now_s = clock()
        deadline = inf if timeout is None else now_s() + duration_s(timeout, "timeout")
        check = StallCheck(now_s())
        while True:
            if check.begin(now_s()):
                with suppress(TqError):  # the poll deals with an outage
                    connection = self._transport().connect(min(CHECK_REPLY_S, deadline - now_s()))
                    self._transport().check_stall(connection, request.task_id, check, deadline)
            left_s = max(0.0, deadline - now_s())
            wait_s = min(left_s, POLL_SECONDS, max(0.0, check.due_s - now_s()))
            poll = request._replace(wait_ms=round(wait_s * 1000))
            page = cast("StreamPage", self._call(poll, poll.wait_ms / 1000, deadline))
            if page.restarted_attempt:
                yield Restarted(page.restarted_attempt)
            for value in page.values:
                yield value
            is_last = page.is_last(request.after)
            request = request._replace(after=request.after + page.item_count)
            if is_last and page.state == COMPLETED:
                return
            if is_last or (not left_s and page.state < COMPLETED):
                view = self._call(GetTask(request.task_id, with_result=is_last), 0.0, deadline)
                _raise_if_over(TaskInfo(cast("TaskView", self._cipher.decrypt(view))), is_last=is_last)

    def try_emit(self, requests: Sequence[Emit], timeout_s: float) -> list[Reply | TqError]:
        """Send the requests together and once, and return the reply or error of each."""
        return self._transport().try_many(requests, timeout_s)

    def _call(self, request: Request, wait_s: float, deadline: float) -> Reply:
        now_s = clock()
        while True:
            try:
                return self._transport().call(request, wait_s + REPLY_SECONDS)
            except TqError as error:
                if error.outcome is Outcome.REJECTED:
                    raise
                if now_s() >= deadline:
                    raise TimeoutError(f"the stream could not be read in time ({error.text})") from error
                pause(min(max(RETRY_SECONDS, error.retry_after_ms / 1000), deadline - now_s()))
            wait_s = min(wait_s, max(0.0, deadline - now_s()))
            if isinstance(request, ReadStream):
                request = request._replace(wait_ms=round(wait_s * 1000))


def _raise_if_over(task: TaskInfo, *, is_last: bool) -> None:
    """Raise if a stream's reader must stop, or return if the task has been retried or ended since the
    page.
    """
    if is_last and task.has_ended and not task.succeeded:
        raise task.failure()
    if not is_last and not task.has_ended:
        raise TimeoutError(f"task {task.task_id} has not ended in time; it is {describe_status(task)}")
