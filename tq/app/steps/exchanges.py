"""Sends the requests that steps make to the broker, and repeats them through outages.

An exchange is a generator that yields calls on a client, so the blocking and async forms share their logic.
The requests use the App's clients, are fenced by the lease token and are idempotent.
"""

from asyncio import CancelledError
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from tq.app.control import Stopped, Suspended
from tq.app.running import RunningTask
from tq.app.sending.connection import AppConnection
from tq.app.steps.keys import Key, refusal
from tq.errors import (
    AuthenticationFailed,
    BrokerUnavailable,
    LeaseLost,
    Outcome,
    QueueFull,
    TqError,
    Unsupported,
)
from tq.messages import Request
from tq.messages.workflows import CALL

REQUEST_SECONDS = 5.0
"""Deadline of one try of a request. Between tries the attempt checks whether it must stop."""
REQUEST_TRIES_MAX = 24
"""How often a step's request is tried.

The tries outlast a broker's restart, since giving up discards the step's result.
"""
POSTPONE_MS = 5_000
"""The delay after which a task resumes if the broker cannot take its request."""

type ClientCall = Callable[[Any], Any]
type Exchange[T] = Generator[ClientCall, Any, T]
"""A generator that yields requests to the broker and receives their replies, for sync or async clients.

If the broker rejects a request, the error is raised inside the generator.
"""


class EndRun(BaseException):
    """Asks the runner to end the run with `suspension`, once the other steps in progress have finished."""

    def __init__(self, suspension: Suspended) -> None:
        self.suspension = suspension


@dataclass(frozen=True)
class BestEffort:
    """A request to the broker that returns None instead of raising.

    It is tried once or, with `is_repeated`, until it succeeds or is rejected.
    """

    call: ClientCall
    is_repeated: bool = False
    needs_lease: bool = False
    """Whether the attempt stops if this request finds its lease lost, as it does for ordinary requests."""

    def __call__(self, client: Any) -> Any:
        return self.call(client)


def request(message: Request) -> ClientCall:
    return lambda client: client.call(message, call_timeout=REQUEST_SECONDS)


def once(call: ClientCall) -> Exchange[Any]:
    return (yield call)


def ask(message: Request) -> Exchange[Any]:
    return once(request(message))


def waiting_for(key: Key, delay_ms: int = 0) -> EndRun:
    return EndRun(Suspended(f"waiting for {key}", delay_ms))


class Exchanges:
    """Sends the requests that an `Exchange` yields to the broker, and repeats them through an outage.

    With `is_save`, an exchange records something that has already happened, so a cancel does not end it.
    """

    def __init__(self, context: RunningTask, connection: AppConnection) -> None:
        self._context = context
        self._connection = connection

    def run[T](self, key: Key, exchange: Exchange[T], *, is_save: bool = False) -> T:
        try:
            call, tries = next(exchange), 0
            while True:
                try:
                    reply = call(self._connection.client)
                except TqError as error:
                    call, tries = self._after_error(key, exchange, call, error, tries + 1, is_save)
                else:
                    call, tries = exchange.send(reply), 0
        except StopIteration as finished:
            return finished.value  # type: ignore[no-any-return]

    async def arun[T](
        self,
        key: Key,
        exchange: Exchange[T],
        cancels: list[CancelledError] | None = None,
        *,
        is_save: bool = False,
    ) -> T:
        """Run an exchange with the async client.

        With `cancels`, cancellations are collected there instead of being raised.
        """
        try:
            call, tries = next(exchange), 0
            while True:
                try:
                    reply = await call(self._connection.async_client)
                except TqError as error:
                    call, tries = self._after_error(key, exchange, call, error, tries + 1, is_save)
                except CancelledError as cancel:
                    # Sending the request again is cheaper than a shielded task for every step.
                    if cancels is None or len(cancels) == REQUEST_TRIES_MAX:
                        raise
                    cancels.append(cancel)
                else:
                    call, tries = exchange.send(reply), 0
        except StopIteration as finished:
            return finished.value  # type: ignore[no-any-return]

    def _after_error(
        self, key: Key, exchange: Exchange[Any], call: ClientCall, error: TqError, tries: int, is_save: bool
    ) -> tuple[ClientCall, int]:
        """Handle a failed request. Return the request to send next, and how often that has been tried.

        An outage must not reach the handler as an Exception, which it would take for the step's own failure.
        """
        if isinstance(error, LeaseLost) and (not isinstance(call, BestEffort) or call.needs_lease):
            self._context.mark_stopped("its lease was lost")
            raise Stopped("its lease was lost") from None
        if isinstance(call, BestEffort) and (not call.is_repeated or error.outcome is Outcome.REJECTED):
            return exchange.send(None), 0
        # A refused key or an unfinished upgrade says nothing about the task. An upgrade can take days, and a
        # postponed save would repeat its step all that time.
        needs_upgrade = isinstance(error, Unsupported) and error.retry_after_ms > 0 and not is_save
        needs_operator = needs_upgrade or isinstance(error, AuthenticationFailed)
        if error.outcome is Outcome.REJECTED and not needs_operator:
            rejection = refusal(key, error)
            rejection.__suppress_context__ = True
            return exchange.throw(rejection), 0
        if not is_save:
            self._context.check_cancelled()
        # A full queue may need this slot in order to shrink, and waiting for disk space must not time out.
        has_no_space = isinstance(error, QueueFull) or (
            key.kind == CALL and isinstance(error, BrokerUnavailable)
        )
        if tries == REQUEST_TRIES_MAX or has_no_space or needs_operator:
            self._context.logger.warning("step_postponed", f"{key}: {error.text}")
            raise waiting_for(key, POSTPONE_MS)
        return call, tries
