"""The blocking client for asking tasks.

Generated from `tq/client/aio/answers.py` by `scripts/unasync.py`. Do not edit.
"""

from collections.abc import Callable
from math import inf
from typing import cast
from uuid import UUID

from tq.client.sync.transport import ClientTransport
from tq.client.sync.waits import clock, pause
from tq.errors import Outcome, OutcomeUnknown, TqError
from tq.messages import LINEARIZABLE, Answer, ReadAnswer, Signal
from tq.messages.answers import NO_REPLY, UNANSWERED, message_id
from tq.model import ids
from tq.model.parsing import Duration, duration_s
from tq.protocol.validate import check_request

ASK_TIMEOUT = "30s"
SEND_SECONDS_MIN = 5.0
"""The least time for sending, even with a shorter timeout, so that the caller learns whether it worked."""
POLL_SECONDS = 20.0
"""The longest that one request waits for the answer."""
REPLY_SECONDS = 2.0
"""How much longer than its wait a request may take, and so how far an outage can overrun a timeout."""
RETRY_SECONDS = 0.1


class Answers:
    """Sends messages to running tasks and waits for their answers, as `client.answers`.

    Values are msgpack bytes. `Handle.ask` encodes and decodes them for you.
    """

    def __init__(
        self,
        transport: Callable[[], ClientTransport],
        call_timeout_s: float,
        describe: Callable[[bytes], str],
    ) -> None:
        """Use this transport. describe: says what the task with an id is doing."""
        self._describe = describe
        self._transport = transport
        self._call_timeout_s = call_timeout_s

    def ask(
        self,
        task_id: str | UUID,
        name: str,
        value: bytes = b"\xc0",
        timeout: Duration | None = ASK_TIMEOUT,
        *,
        key: str | None = None,
    ) -> Answer:
        """Send a signal, and return its `tq.messages.Answer`, whose state is REPLIED, REJECTED or NO_REPLY.

        The wait survives reconnects. If the task knows `key` already, this returns that message's answer.
        Raises TaskNotFound, InvalidStatus if the task has finished or closed, or TimeoutError.
        """
        now_s = clock()
        timeout_s = inf if timeout is None else duration_s(timeout, "timeout")
        deadline = now_s() + timeout_s
        wanted, key = ids.from_text(task_id), ids.to_text(ids.random_id()) if key is None else key
        signal = check_request(Signal(wanted, name, message_id(wanted, key), value, is_asked=True))
        advice = f"ask again with key={key!r} to get its answer"
        try:
            self._transport().call(signal, min(self._call_timeout_s, max(timeout_s, SEND_SECONDS_MIN)))
        except OutcomeUnknown as error:
            raise OutcomeUnknown(f"the task may have got the message {name!r}; {advice}") from error
        try:
            return self._wait(ReadAnswer(wanted, signal.signal_id), deadline)
        except TimeoutError as error:
            problem = f"no answer to {name!r} came within {timeout_s:.3g} s{error}"
        raise TimeoutError(f"{problem}; {self._describe(wanted)}; it keeps the message, so {advice}")

    def _wait(self, request: ReadAnswer, deadline: float) -> Answer:
        """Wait for the answer. The text of its TimeoutError names the last outage, if any."""
        now_s = clock()
        while True:
            wait_s, outage = min(max(0.0, deadline - now_s()), POLL_SECONDS), ""
            try:
                answer = self._read(request._replace(wait_ms=round(wait_s * 1000)))
                if answer.state == NO_REPLY:
                    answer = self._read(request._replace(consistency=LINEARIZABLE))
                if answer.state != UNANSWERED:
                    return answer
            except TqError as error:
                if error.outcome is Outcome.REJECTED:
                    raise
                outage = f" ({error.text})"
                pause(min(max(RETRY_SECONDS, error.retry_after_ms / 1000), deadline - now_s()))
            if now_s() >= deadline:
                raise TimeoutError(outage)

    def _read(self, request: ReadAnswer) -> Answer:
        return cast("Answer", self._transport().call(request, request.wait_ms / 1000 + REPLY_SECONDS))
