"""Asks a task on behalf of a REST or gRPC caller: sends the signal, and then waits for its answer."""

import asyncio
from collections.abc import Awaitable, Callable

from tq.errors import NoReply, Outcome, OutcomeUnknown, Rejected, TqError
from tq.messages import LINEARIZABLE, Answer, ReadAnswer, Reply, Request, Signal
from tq.messages.answers import NO_REPLY, REJECTED, UNANSWERED, message_id
from tq.protocol.validate import check_request

TIMEOUT_S = 30


class Ask:
    """A question to a running task, for REST and gRPC. Raises BadRequest or PayloadTooLarge.

    key: the caller's, or a generated one, with which the caller can ask again for the same answer.
    """

    def __init__(self, task_id: bytes, name: str, value: bytes, key: str) -> None:
        self._signal = check_request(Signal(task_id, name, message_id(task_id, key), value, is_asked=True))
        self._key = key

    async def run(self, call: Callable[[Request], Awaitable[Reply]], timeout_s: float) -> bytes:
        """Return the reply. Raises Rejected, NoReply, OutcomeUnknown, or an error that refuses the signal."""
        try:
            await call(self._signal)
        except TqError as error:
            raise self.unknown(error.text) if error.outcome is Outcome.UNKNOWN else error from None
        self._signal = self._signal._replace(value=b"")  # a caller that waits must not hold a megabyte
        try:
            answer = await self._wait(call, timeout_s)
        except TqError as error:  # whatever it says, the message may have effects
            raise self.unknown(error.text) from None
        if answer.state == UNANSWERED:
            raise self.unknown(f"no answer came within {timeout_s:g} s")
        if answer.state == NO_REPLY:
            raise NoReply(answer.reason)
        if answer.state == REJECTED:
            raise Rejected(
                "the task has rejected the message, and encrypts its reason"
                if answer.value
                else answer.reason
            )
        return answer.value

    def unknown(self, cause: str) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"{cause}; the task may still act on the message, so ask again with the key {self._key!r}"
        )

    async def _wait(self, call: Callable[[Request], Awaitable[Reply]], timeout_s: float) -> Answer:
        """Wait for the task's answer. The routing layer repeats a read through a failover."""
        now_s, read = (
            asyncio.get_running_loop().time,
            ReadAnswer(self._signal.task_id, self._signal.signal_id),
        )
        deadline = now_s() + timeout_s
        while True:
            wait_ms = max(0, round((deadline - now_s()) * 1000))
            answer = await call(read._replace(wait_ms=wait_ms))
            if isinstance(answer, Answer) and answer.state == NO_REPLY:
                answer = await call(read._replace(consistency=LINEARIZABLE))
            assert isinstance(answer, Answer), "the operation table says so"
            if answer.state != UNANSWERED or not wait_ms:
                return answer
