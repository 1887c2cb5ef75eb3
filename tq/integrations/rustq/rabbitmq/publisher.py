"""Publishes durably: persistent, mandatory messages with publisher confirms."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from aiormq import exceptions, spec
from aiormq.channel import Channel

from tq.clock import Clock
from tq.errors import BadRequest, BrokerUnavailable, OutcomeUnknown
from tq.integrations.rustq.names import DELAY_MS_LONGEST, IDLE_MS, Declaration, delay_queue
from tq.integrations.rustq.rabbitmq.connection import (
    CONNECTION_ERRORS,
    AmqpConnection,
    ConnectionLost,
    close_channel,
    guarded,
    on_closed,
)
from tq.telemetry.logs import get_logger

TRANSIENT, PERSISTENT = 1, 2
CONTENT_TYPE = "application/json"


class ConfirmChannel:
    """Publishes on one channel, and fails all unconfirmed messages with the reason when it closes.

    aiormq alone would leave a publish that is waiting for its write queue blocked forever.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._unconfirmed: dict[asyncio.Future[object], asyncio.Task[None]] = {}
        on_closed(channel, self._fail_all)

    def send(
        self,
        body: bytes,
        *,
        queue: str,
        headers: Mapping[str, str | int] | None = None,
        mode: int = PERSISTENT,
    ) -> asyncio.Future[object]:
        """Publish in call order. The future resolves once RabbitMQ has the message on disk.

        It fails with PublishError (no such queue), DeliveryError (rejected) or one of CONNECTION_ERRORS.
        Raises ChannelInvalidStateError if the channel is already closed.
        """
        if self.channel.is_closed:
            raise exceptions.ChannelInvalidStateError("closed")
        properties = spec.Basic.Properties(
            delivery_mode=mode, content_type=CONTENT_TYPE, headers=dict(headers) if headers else None
        )
        confirmed: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._unconfirmed[confirmed] = asyncio.create_task(self._publish(confirmed, body, queue, properties))
        return confirmed

    async def _publish(
        self, confirmed: asyncio.Future[object], body: bytes, queue: str, properties: spec.Basic.Properties
    ) -> None:
        try:
            await guarded(
                self.channel.basic_publish(
                    body, routing_key=queue, properties=properties, mandatory=True, wait=False
                )
            )
        except CONNECTION_ERRORS as error:
            self._resolve(confirmed, error)
        else:
            self._resolve(confirmed, None)

    def _fail_all(self, reason: str) -> None:
        for confirmed, task in list(self._unconfirmed.items()):
            task.cancel()
            self._resolve(confirmed, exceptions.ChannelInvalidStateError(reason))

    def _resolve(self, confirmed: asyncio.Future[object], error: Exception | None) -> None:
        self._unconfirmed.pop(confirmed, None)
        if confirmed.done():
            return
        if error is None:
            confirmed.set_result(None)
        else:
            confirmed.set_exception(error)
            confirmed.exception()  # Mark it as retrieved: the caller may have timed out.


log = get_logger("rustq")

CONFIRM_SECONDS = 20.0
"""How long RabbitMQ may take to confirm that a message is on disk before it counts as unavailable."""
IN_FLIGHT_MAX = 500
"""The most unconfirmed messages that were published individually."""
BATCHES_MAX = 2
"""Batches in flight: one is sent while RabbitMQ writes the other to disk."""
FRESH_MS = IDLE_MS // 4
"""How long a declaration is cached. Delay queues must be redeclared before they expire."""

_TOO_LARGE = re.compile(r"message size \d+ is larger than .*max size (\d+)")
_Try = Callable[[], Awaitable[None]]


class Message(NamedTuple):
    """A message that reaches `queue` after `delay_ms`. rustq ignores `headers`."""

    queue: str
    body: bytes
    delay_ms: int = 0
    headers: Mapping[str, str | int] = {}
    mode: int = PERSISTENT


class Publisher:
    """One channel with confirms, opened when it is needed."""

    def __init__(self, link: AmqpConnection, clock: Clock) -> None:
        self._link = link
        self._clock = clock
        self._confirms: ConfirmChannel | None = None
        self._opening = asyncio.Lock()
        self._declaring = asyncio.Lock()
        self._declared: dict[str, int] = {}
        self._slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._batches = asyncio.Semaphore(BATCHES_MAX)

    async def publish(self, message: Message, within_s: float) -> None:
        """Return once the message is on disk, retrying for `within_s`. A retry may duplicate it.

        Raises BadRequest (rejected), BrokerUnavailable (not published) or OutcomeUnknown.
        """
        async with self._slots:
            await self._retry(within_s, lambda: self._publish(message))

    async def publish_all(
        self, messages: Sequence[Message], within_s: float
    ) -> Sequence[BaseException | None]:
        """Publish a batch of a few hundred messages in order. Returns each one's error, or None."""
        deadline = self._clock.monotonic_ms() + within_s * 1000
        async with self._batches:
            results = await self._publish_batch(messages)
        again = [
            position
            for position, result in enumerate(results)
            if isinstance(result, (ConnectionLost, BrokerUnavailable))
        ]
        left_s = max(0.001, (deadline - self._clock.monotonic_ms()) / 1000)
        tries = [self._publish_again(messages[position], results[position], left_s) for position in again]
        for position, result in zip(again, await asyncio.gather(*tries, return_exceptions=True), strict=True):
            results[position] = result
        return results

    async def declare(self, *declarations: Declaration, within_s: float) -> None:
        """Declare queues, retrying for `within_s`. Raises BrokerUnavailable or BadRequest."""

        async def declared() -> None:
            for declaration in declarations:
                await self._declare(declaration)

        await self._retry(within_s, declared)

    async def close(self) -> None:
        confirms, self._confirms = self._confirms, None
        if confirms is not None:
            await close_channel(confirms.channel)
        await self._link.close()

    # ------------------------------------------------------------ internals

    async def _publish_again(self, message: Message, before: BaseException | None, within_s: float) -> None:
        lost = before if isinstance(before, ConnectionLost) else None
        async with self._slots:
            await self._retry(within_s, lambda: self._publish(message), lost)

    async def _retry(self, within_s: float, attempt: _Try, lost: ConnectionLost | None = None) -> None:
        """Repeat an attempt until its time is up.

        `lost` is the error of an earlier attempt whose outcome is unknown.
        """
        deadline = self._clock.monotonic_ms() + within_s * 1000
        while True:
            try:
                return await attempt()
            except ConnectionLost as error:
                lost = error
                failure = str(error)
            except BrokerUnavailable as error:
                failure = error.text
            pause_s = self._link.pause_s()
            if self._clock.monotonic_ms() + pause_s * 1000 >= deadline:
                if lost is not None:
                    raise OutcomeUnknown(f"{lost}; no retry was confirmed in time ({failure})")
                raise BrokerUnavailable(failure)
            await asyncio.sleep(pause_s)

    async def _publish(self, message: Message) -> None:
        (result,) = await self._publish_batch([message])
        if result is not None:
            raise result

    async def _publish_batch(self, messages: Sequence[Message]) -> list[BaseException | None]:
        """Make one attempt. Each result is None, ConnectionLost, BrokerUnavailable or BadRequest."""
        try:
            confirms = await self._open()
            targets = [await self._target_or_error(message) for message in messages]
        except (BrokerUnavailable, BadRequest) as error:
            return [error] * len(messages)
        sent = [self._send(confirms, *each) for each in zip(messages, targets, strict=True)]
        waiting = [each for each in sent if isinstance(each, asyncio.Future)]
        if waiting:
            await asyncio.wait(waiting, timeout=CONFIRM_SECONDS)
        results = [
            self._error_of(each, message) if isinstance(each, asyncio.Future) else each
            for each, message in zip(sent, messages, strict=True)
        ]
        if any(isinstance(result, ConnectionLost) for result in results):
            await self._lose(confirms)
        return results

    def _send(
        self, confirms: ConfirmChannel, message: Message, target: str | BadRequest
    ) -> asyncio.Future[object] | BaseException:
        if isinstance(target, BadRequest):
            return target
        try:
            return confirms.send(message.body, queue=target, headers=message.headers, mode=message.mode)
        except CONNECTION_ERRORS as error:
            return BrokerUnavailable(
                f"the connection closed before a message for {message.queue!r} was sent: {error}"
            )

    def _error_of(self, confirmed: asyncio.Future[object], message: Message) -> BaseException | None:
        if not confirmed.done() or confirmed.cancelled():
            return _lost(message, TimeoutError())
        error = confirmed.exception()
        if isinstance(error, exceptions.PublishError):
            # The message was returned: its queue was deleted after being declared.
            self._declared.pop(message.queue, None)
            self._declared.pop(_delay_of(message).name, None)
            return BrokerUnavailable(f"queue {message.queue!r} or its delay queue was deleted")
        if isinstance(error, exceptions.DeliveryError):
            return BrokerUnavailable(f"RabbitMQ rejected the message for {message.queue!r}")
        too_large = _TOO_LARGE.search(str(error))
        if too_large and len(message.body) > int(too_large[1]):
            # This closes the channel, so the other messages in flight fail and are retried.
            return BadRequest(
                f"a message for {message.queue!r} has {len(message.body)} bytes;"
                f" RabbitMQ's `max_message_size` is {too_large[1]}"
            )
        return _lost(message, error) if isinstance(error, CONNECTION_ERRORS) else error

    async def _target_or_error(self, message: Message) -> str | BadRequest:
        try:
            return await self._target(message)
        except BadRequest as error:
            return error

    async def _target(self, message: Message) -> str:
        """Declare the queues on the message's route and return the first."""
        await self._declare(Declaration(message.queue))
        if not message.delay_ms:
            return message.queue
        delay = _delay_of(message)
        if await self._declare(delay):
            raise BadRequest(
                f"delay queue {delay.name!r} exists with other arguments; delete it so that tq recreates it"
            )
        return delay.name

    async def _declare(self, declaration: Declaration) -> str:
        """Return how an existing delay queue differs, or an empty string. Success is cached for FRESH_MS."""
        if self._is_fresh(declaration):
            return ""
        async with self._declaring:
            if self._is_fresh(declaration):
                return ""
            now_ms = self._clock.monotonic_ms()
            (problem,) = await self._link.declare(declaration)
            if problem:
                log.warning("queue_differs", f"queue {declaration.name!r} has other arguments: {problem}")
            if not (problem and declaration.arguments):
                self._declared[declaration.name] = now_ms
                return ""
            return problem

    def _is_fresh(self, declaration: Declaration) -> bool:
        declared_ms = self._declared.get(declaration.name)
        return declared_ms is not None and self._clock.monotonic_ms() - declared_ms < FRESH_MS

    async def _open(self) -> ConfirmChannel:
        confirms = self._confirms
        if confirms is not None and not confirms.channel.is_closed:
            return confirms
        async with self._opening:
            if self._confirms is None or self._confirms.channel.is_closed:
                self._declared.clear()  # This may be a different server, or its queues may be gone.
                self._confirms = ConfirmChannel(await self._link.channel(confirms=True))
            return self._confirms

    async def _lose(self, confirms: ConfirmChannel) -> None:
        """Drop the connection, unless another publish has already replaced it."""
        if self._confirms is confirms:
            self._confirms = None
            await self._link.drop()


def _delay_of(message: Message) -> Declaration:
    return delay_queue(message.queue, min(max(message.delay_ms, 1), DELAY_MS_LONGEST))


def _lost(message: Message, error: BaseException) -> ConnectionLost:
    return ConnectionLost(f"RabbitMQ did not confirm a message for {message.queue!r}: {type(error).__name__}")
