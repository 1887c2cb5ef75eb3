"""Lazy, reconnecting RabbitMQ connections and queue declarations.

aio-pika opens the connection. Channels use the underlying aiormq, which costs half as much per message.
Library errors become BrokerUnavailable (nothing happened) or ConnectionLost (outcome unknown).
"""

import asyncio
import logging
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple, cast
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit, urlunsplit

import aio_pika
from aiormq import exceptions, spec
from aiormq.abc import AbstractConnection
from aiormq.channel import Channel
from pamqp.constants import DOMAIN_REGEX

from tq.dialling.selector import Rng, back_off_s
from tq.errors import BadRequest, BrokerUnavailable
from tq.integrations.rustq.names import Declaration
from tq.model.urls import check_url
from tq.telemetry.logs import get_logger

log = get_logger("rustq")
logging.getLogger("aiormq").addHandler(logging.NullHandler())
"""Without a handler, aiormq would print errors that are also raised."""

CONNECT_SECONDS = 10.0
RPC_SECONDS = 10.0
"""How long RabbitMQ may take to reply before it counts as unavailable."""
CLOSE_SECONDS = 5.0
HEARTBEAT_SECONDS = 10
"""The heartbeat interval if the URL sets none."""

_QUEUE_DOWN = re.compile("down or inaccessible|stopped by supervisor|has crashed|due to timeout")
"""The text of RabbitMQ's 404 for a queue that exists but is not running."""

_CHANNEL_INTERNALS = ("closing", "on_consumer_cancel_callbacks", "write_queue")
"""What tq uses of aiormq's channel beyond its AMQP methods. Checked, because no version is capped."""

CONNECTION_ERRORS = (exceptions.AMQPError, exceptions.ChannelInvalidStateError, OSError, asyncio.TimeoutError)
"""aiormq's errors for a closed or unresponsive channel or connection."""


async def guarded[T](call: Awaitable[T]) -> T:
    """Await an aiormq call, raising only CONNECTION_ERRORS.

    When a connection closes, aiormq may cancel the call, or fail it with the reader's error or a bare
    Exception.
    """
    try:
        return await call
    except CONNECTION_ERRORS:
        raise
    except Exception as error:
        raise exceptions.ChannelInvalidStateError(_describe(error)) from error
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise exceptions.ChannelInvalidStateError("closed during the call") from None


class Counts(NamedTuple):
    """Queue statistics. `ready` excludes unacknowledged messages, which AMQP does not report."""

    ready: int
    consumers: int


class ConnectionLost(Exception):
    """The connection closed during an operation, which may have taken effect."""


class LoginRefused(BadRequest):
    """RabbitMQ rejected the credentials, as opposed to a message."""


class AmqpConnection:
    """A RabbitMQ connection, opened on demand."""

    def __init__(self, url: str, name: str, rng: Rng, context: ssl.SSLContext | None = None) -> None:
        """Prepare a connection.

        `name` appears in RabbitMQ's connection list. Raises BadRequest for an invalid URL.
        """
        _allow_all_queue_names()
        self._url = amqp_url(url)
        self._host = unquote(urlsplit(url).path.removeprefix("/")) or "/"
        self._name = name
        self._rng = rng
        self._context = context
        self._connection: aio_pika.abc.AbstractConnection | None = None
        self._opening = asyncio.Lock()
        self._failures = 0

    async def channel(self, *, confirms: bool) -> Channel:
        """Open a channel, connecting if needed, without retries. Raises BrokerUnavailable or BadRequest."""
        try:
            async with self._opening, asyncio.timeout(CONNECT_SECONDS):
                connection = await guarded(self._connected())
                channel = cast(Channel, await guarded(connection.channel(publisher_confirms=confirms)))
        except (exceptions.AuthenticationError, exceptions.ProbableAuthenticationError) as error:
            raise LoginRefused(f"RabbitMQ rejected the user name or the password: {error}") from error
        except exceptions.InvalidFrameError as error:
            # aiormq reports no more than this for any refusal of the virtual host.
            await self.drop()
            raise BrokerUnavailable(
                f"RabbitMQ refused the virtual host {self._host!r}: it does not exist"
                " (`rabbitmqctl list_vhosts`), the user lacks access, or its connection limit is reached"
            ) from error
        except (*CONNECTION_ERRORS, RuntimeError) as error:
            await self.drop()
            raise BrokerUnavailable(f"RabbitMQ cannot be reached: {_describe(error)}") from error
        if missing := [name for name in _CHANNEL_INTERNALS if not hasattr(channel, name)]:
            await self.drop()
            raise BadRequest(
                f"aio-pika {aio_pika.__version__} is not supported, because its channels lack "
                f"{', '.join(missing)}; install aio-pika 10"
            )
        self._failures = 0
        return channel

    async def _connected(self) -> AbstractConnection:
        # Only the underlying aiormq connection knows that it is closed.
        transport = self._connection.transport if self._connection is not None else None
        if transport is None or transport.connection.is_closed:
            self._connection = await aio_pika.connect(
                self._url,
                client_properties={"connection_name": self._name},
                ssl_context=self._context,
                timeout=CONNECT_SECONDS,
            )
            transport = self._connection.transport
        if transport is None:
            raise exceptions.AMQPConnectionError("closed while opening")
        return transport.connection

    async def declare(self, *declarations: Declaration) -> list[str]:
        """Declare queues. For each, return how the existing queue differs, or an empty string.

        Raises BrokerUnavailable, or BadRequest if access is refused.
        """
        problems: list[str] = []
        channel = await self.channel(confirms=False)
        try:
            for declaration in declarations:
                problem = ""
                try:
                    await _declare(channel, declaration, passive=False)
                except exceptions.ChannelPreconditionFailed as error:
                    # The queue exists with other arguments but is usable. The error closed the channel.
                    problem = _describe(error)
                    channel = await self.channel(confirms=False)
                    await _declare(channel, declaration, passive=True)
                problems.append(problem)
        finally:
            await close_channel(channel)
        return problems

    async def counts(self, queue: str) -> Counts | None:
        """Return None if the queue does not exist. Raises BrokerUnavailable."""
        channel = await self.channel(confirms=False)
        try:
            declared = await guarded(channel.queue_declare(queue, passive=True, timeout=RPC_SECONDS))
        except exceptions.ChannelNotFoundEntity as error:
            if _QUEUE_DOWN.search(str(error)):
                raise BrokerUnavailable(f"RabbitMQ queue {queue!r} is unavailable: {error}") from error
            return None
        except CONNECTION_ERRORS as error:
            raise BrokerUnavailable(f"cannot inspect RabbitMQ queue {queue!r}: {_describe(error)}") from error
        finally:
            await close_channel(channel)
        return Counts(declared.message_count or 0, declared.consumer_count or 0)

    async def browse(self, queue: str, is_last: Callable[[bytes], bool]) -> None:
        """Show `is_last` the bodies that are ready now, in order, until it returns True.

        The messages return to their places afterwards, marked as redelivered. Raises BrokerUnavailable.
        """
        counts = await self.counts(queue)
        if counts is None or not counts.ready:
            return
        async with self._using(queue) as channel:
            for _ in range(counts.ready):
                message = await guarded(channel.basic_get(queue, timeout=RPC_SECONDS))
                if isinstance(message.delivery, spec.Basic.GetEmpty) or is_last(message.body):
                    return

    async def purge(self, queue: str) -> None:
        """Declare a queue and empty it. Raises BrokerUnavailable or BadRequest."""
        await self.declare(Declaration(queue))
        async with self._using(queue) as channel:
            await guarded(channel.queue_purge(queue, timeout=RPC_SECONDS))

    @asynccontextmanager
    async def lock(self, queue: str) -> AsyncIterator[bool]:
        """Own an exclusive queue for the block. Yields False if another connection owns it.

        Raises BrokerUnavailable or BadRequest.
        """
        is_owned = False
        async with self._using(queue) as channel:
            with suppress(exceptions.ChannelLockedResource):
                await guarded(channel.queue_declare(queue, exclusive=True, timeout=RPC_SECONDS))
                is_owned = True
            try:
                yield is_owned
            finally:
                if is_owned:
                    await guarded(channel.queue_delete(queue, timeout=RPC_SECONDS))

    @asynccontextmanager
    async def _using(self, queue: str) -> AsyncIterator[Channel]:
        """A channel for calls about one queue, whose errors become BrokerUnavailable or BadRequest."""
        channel = await self.channel(confirms=False)
        try:
            yield channel
        except exceptions.ChannelAccessRefused as error:
            raise BadRequest(f"RabbitMQ refuses the queue {queue!r}: {_describe(error)}") from error
        except CONNECTION_ERRORS as error:
            raise BrokerUnavailable(f"cannot use RabbitMQ queue {queue!r}: {_describe(error)}") from error
        finally:
            await close_channel(channel)

    def pause_s(self) -> float:
        """Count a failure and return the backoff before the next attempt."""
        self._failures += 1
        return back_off_s(self._failures - 1, self._rng)

    async def drop(self) -> None:
        """Close the connection. The next `channel` call reconnects."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(*CONNECTION_ERRORS, RuntimeError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await guarded(connection.close())

    close = drop


def _allow_all_queue_names() -> None:
    """Let pamqp accept any queue name.

    RabbitMQ and rustq allow any UTF-8 name. pamqp's ASCII-only check can be changed only globally.
    """
    DOMAIN_REGEX["queue-name"] = re.compile(".*")


async def _declare(channel: Channel, declaration: Declaration, *, passive: bool) -> None:
    try:
        await guarded(
            channel.queue_declare(
                declaration.name,
                passive=passive,
                durable=True,
                arguments=dict(declaration.arguments) or None,
                timeout=RPC_SECONDS,
            )
        )
    except exceptions.ChannelPreconditionFailed:
        raise
    except (exceptions.ChannelAccessRefused, exceptions.ChannelLockedResource) as error:
        raise BadRequest(f"RabbitMQ refuses the queue {declaration.name!r}: {_describe(error)}") from error
    except CONNECTION_ERRORS as error:
        raise BrokerUnavailable(
            f"RabbitMQ did not declare {declaration.name!r}: {_describe(error)}"
        ) from error


async def close_channel(channel: Channel) -> None:
    """Close the channel, ignoring connection errors."""
    with suppress(*CONNECTION_ERRORS, RuntimeError):
        async with asyncio.timeout(CLOSE_SECONDS):
            await guarded(channel.close())


def on_closed(channel: Channel, call: Callable[[str], None]) -> None:
    """Register a callback that receives the reason when the channel closes."""

    def notify(future: asyncio.Future[object]) -> None:
        error = None if future.cancelled() else future.exception()
        call("closed" if error is None else _describe(error))

    cast("asyncio.Future[object]", channel.closing).add_done_callback(notify)


def amqp_url(url: str) -> str:
    """Add the default heartbeat. Raises BadRequest, without the password, for an invalid URL."""
    check_url(url, "amqp_url")
    parts = urlsplit(url)
    if parts.scheme not in ("amqp", "amqps") or not parts.hostname:
        raise BadRequest("amqp_url: the URL must look like amqp://user:password@host:port/")
    query = dict(parse_qsl(parts.query))
    query.setdefault("heartbeat", str(HEARTBEAT_SECONDS))
    return urlunsplit(parts._replace(query=urlencode(query)))


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__} {error}".strip()
