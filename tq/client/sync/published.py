"""The blocking reader of published values.

Generated from `tq/client/aio/published.py` by `scripts/unasync.py`. Do not edit.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import cast
from uuid import UUID

from tq.client.sync.answers import POLL_SECONDS, REPLY_SECONDS, RETRY_SECONDS
from tq.client.sync.transport import ClientTransport
from tq.client.sync.waits import clock, pause
from tq.errors import Outcome, TqError
from tq.messages import LINEARIZABLE, PublishedValues, ReadPublished, Reply, Request
from tq.messages.published import check_name
from tq.model import ids
from tq.model.parsing import Duration, duration_s


class PublishedReader:
    """Reads the values that tasks have published, as msgpack. `Handle.read` decodes them."""

    def __init__(self, transport: Callable[[], ClientTransport], call_timeout_s: float) -> None:
        self._transport = transport
        self._call_timeout_s = call_timeout_s

    def read(self, task_id: str | UUID, name: str, timeout: Duration | None = 0) -> PublishedValues:
        """Return the task's state and its published value `name`, waiting up to `timeout` or the task's end.

        The wait also ends when the task does.

        The wait survives reconnects. Raises TaskNotFound, or BrokerUnavailable if an outage outlasts it.
        """
        timeout_s = inf if timeout is None else duration_s(timeout, "timeout")
        return self._wait(ReadPublished(ids.from_text(task_id), check_name(name), 0, LINEARIZABLE), timeout_s)

    def read_all(self, task_id: str | UUID) -> PublishedValues:
        """Return the task's state and all its values. Raises TaskNotFound."""
        return self._wait(ReadPublished(ids.from_text(task_id), consistency=LINEARIZABLE), 0)

    def _try_send(self, requests: Sequence[Request], timeout_s: float) -> list[Reply | TqError]:
        """Send a worker's requests together and once, and return the reply or error of each."""
        return self._transport().try_many(requests, timeout_s)

    def _wait(self, request: ReadPublished, timeout_s: float) -> PublishedValues:
        if not timeout_s:
            return self._read(request, self._call_timeout_s)
        now_s = clock()
        deadline = now_s() + timeout_s
        while True:
            wait_s = min(max(0.0, deadline - now_s()), POLL_SECONDS)
            try:
                reply = self._read(request._replace(wait_ms=round(wait_s * 1000)), wait_s + REPLY_SECONDS)
                if reply.is_decided or now_s() >= deadline:
                    return reply
            except TqError as error:
                if error.outcome is Outcome.REJECTED:
                    raise
                if now_s() >= deadline:  # a poll that was resent has overrun, or the broker is down
                    return self._read(request, REPLY_SECONDS)
                pause(min(max(RETRY_SECONDS, error.retry_after_ms / 1000), deadline - now_s()))

    def _read(self, request: ReadPublished, timeout_s: float) -> PublishedValues:
        return cast("PublishedValues", self._transport().call(request, timeout_s))
