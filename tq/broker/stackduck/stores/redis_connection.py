"""How Redis is asked, and what it means when it does not answer or refuses.

Rules of the file:
- Whatever Redis refuses it refuses for now: its disk is full, a replica is missing, this user may not. That is an outage like
  any other, told in Redis' own words, and looked for again.
- Only what it says of a single key concerns that key alone.
- Nothing here is asked twice by itself.

One connection to Redis that runs scripts, one after the other.

The library's own way to run a script goes through a pool, retries, measurements and three time-outs: it costs ten times what
Redis takes. So its connections are used here by themselves: they connect, authenticate and parse, and that is all.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from hashlib import sha1
from math import inf
from typing import Any, TypeAlias, TypeVar, cast

import hiredis
import redis.asyncio as aioredis
from redis import exceptions
from redis.asyncio.connection import AbstractConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import NoScriptError, ResponseError

from tq.broker.stackduck.stores.availability import Refused, Store
from tq.broker.stackduck.stores.batching import PAGE, PAGE_BYTES
from tq.errors import BadRequest
from tq.telemetry.logs import get_logger
from tq.urls import parse_redis_url

Argument: TypeAlias = bytes | str | int
OnSent: TypeAlias = Callable[[], None] | None
"""Called when all of a command has left, so that whoever is told of it and asks Redis comes after it."""


class Script:
    """Lua, and the name by which a server that has seen it knows it."""

    def __init__(self, text: str) -> None:
        self.text = text.encode()
        self.name = sha1(self.text, usedforsecurity=False).hexdigest().encode()


class Wire:
    """make: gives a connection that is not connected yet. answer_s: a Redis that is silent for so long is away. check: raises what
    a script is answered whose turn has come in vain."""

    def __init__(
        self,
        make: Callable[[], AbstractConnection],
        answer_s: float,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._make = make
        self._answer_s = answer_s
        self._check = check
        self._connection: AbstractConnection | None = None
        self._turn = asyncio.Lock()
        self._is_stale = False

    async def run(
        self, script: Script, keys: Sequence[str], args: Sequence[Argument], on_sent: OnSent = None
    ) -> Any:
        """What the script returns, texts as bytes. Raises the library's errors, OSError and TimeoutError; nothing is tried
        again."""
        tail = (len(keys), *(key.encode(errors="surrogateescape") for key in keys), *args)
        async with self._turn:
            self._check()
            if self._is_stale:
                await self.close()
            try:
                async with asyncio.timeout(self._answer_s):
                    try:
                        return await self._ask(b"EVALSHA", script.name, *tail, on_sent=on_sent)
                    except NoScriptError:
                        return await self._ask(b"EVAL", script.text, *tail)
            except ResponseError:
                raise  # an answer: the connection is as good as before
            except BaseException:
                await self.close()
                raise

    async def messages(self, channel: str) -> AsyncGenerator[bytes]:
        """What is said on a channel, for ever; the connection is used for nothing else then."""
        await self._ask(b"SUBSCRIBE", channel)
        assert self._connection is not None
        try:
            while True:
                said = await self._connection.read_response(disable_decoding=True, timeout=inf)
                if said[0] == b"message":
                    yield said[2]
        finally:
            await self.close()

    def renew(self) -> None:
        """Begin with a new connection next time: Redis was away, so the one from before is dead and does not know it."""
        self._is_stale = True

    async def close(self) -> None:
        self._is_stale = False
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.disconnect(nowait=True)

    async def _ask(self, *command: Argument, on_sent: OnSent = None) -> Any:
        connection = self._connection
        if connection is None:
            connection = self._connection = self._make()
            await connection.connect()  # type: ignore[no-untyped-call]
            # From here on there is one time-out for question and answer; the library's own cost a task and two more.
            connection.socket_timeout = None
        packed = hiredis.pack_command(command)  # type: ignore[arg-type]  # its stubs know tuples of one only
        await connection.send_packed_command(packed, check_health=False)
        if on_sent is not None:
            on_sent()
        return await connection.read_response(disable_decoding=True)


_log = get_logger("stackduck")
R = TypeVar("R")

ANSWER_S = 2.0
QUESTIONS_MAX = 50
"""At a time, each on a connection of its own. redis-py opens 100, and what it says of one more sounds like an outage."""
FIRST = 20
"""Entries of a key that are asked for before it is known how large they are."""
AWAY = (exceptions.ConnectionError, exceptions.TimeoutError, OSError, TimeoutError, RuntimeError)
"""The last is what uvloop says when a connection was closed a moment before something is written to it."""
RIGHTS = "its user needs ~Stackduck:* ~tq:stackduck:* &tq:stackduck:*"


class RedisLine:
    """Raises StoreAway wherever it awaits."""

    def __init__(self, url: str, store: Store) -> None:
        """Raises BadRequest for a parameter in the URL whose value nobody understands."""
        self._store = store
        self._room = asyncio.Semaphore(QUESTIONS_MAX)
        address = parse_redis_url(url)
        if address.ignored_parameters:
            _log.warning(
                "parameters_left_out",
                f"redis_url: {', '.join(address.ignored_parameters)} not used here; left out",
            )
        # The library types every answer as bytes or str; this one only ever gives bytes.
        try:
            self.client = cast(Any, aioredis.Redis).from_url(
                address.url,
                socket_timeout=ANSWER_S,
                socket_connect_timeout=ANSWER_S,
                retry=Retry(NoBackoff(), 0),
                protocol=2,
                encoding_errors="surrogateescape",
            )
            self.client.connection_pool.make_connection()  # not opened: its parameters are looked at, and no sooner
        except (ValueError, exceptions.RedisError) as error:
            raise BadRequest(f"redis_url: {error}") from error

    def wire(self) -> Wire:
        """Another connection, for scripts or for listening."""
        return Wire(self.client.connection_pool.make_connection, ANSWER_S, self._check)

    async def run(
        self,
        wire: Wire,
        script: Script,
        keys: Sequence[str],
        args: Sequence[Argument],
        on_sent: OnSent = None,
    ) -> Any:
        """What the script returns. Scripts see to it themselves that no single key stands in their way."""
        self._check()
        try:
            return await wire.run(script, keys, args, on_sent)
        except (*AWAY, exceptions.ResponseError) as error:
            raise self._store.gone(_said(error)) from error

    async def ask(self, question: Awaitable[R], *, is_probe: bool = False) -> R:
        """is_probe: even while Redis is known to be away, and before all who wait: it is this broker's sign of life, too. Raises
        Refused for a key that holds something else."""
        try:
            if is_probe:
                return await self._answer(question)
            async with self._room:
                self._check()
                return await self._answer(question)
        finally:
            close = getattr(question, "close", None)
            if close is not None:
                close()  # one that was never put would be warned of

    def _check(self) -> None:
        """Again when one's turn has come: Redis may have gone while others were before, and each would wait for it anew."""
        if not self._store.is_up:
            raise self._store.away()

    async def _answer(self, question: Awaitable[R]) -> R:
        try:
            async with asyncio.timeout(2 * ANSWER_S):
                return await question
        except (*AWAY, exceptions.ResponseError) as error:
            if "WRONGTYPE" in str(error):
                raise Refused(f"Redis: {error}") from error
            raise self._store.gone(_said(error)) from error

    async def listen(self, channel: str) -> AsyncIterator[bytes]:
        """What is said there. Ends by raising StoreAway, or Refused when this user may not listen."""
        self._check()
        messages = self.wire().messages(channel)
        try:
            async for message in messages:
                yield message
        except exceptions.ResponseError as error:
            raise Refused(f"Redis: {_said(error)}") from error
        except AWAY as error:
            raise self._store.gone(error) from error
        finally:
            await messages.aclose()

    async def each(self, scan: Any, key: str, **options: object) -> AsyncIterator[Any]:
        """All that this kind of scan finds in a key."""
        cursor, count = 0, FIRST
        while True:
            try:
                cursor, found = await self.ask(scan(key, cursor, count=count, **options))
            except Refused as error:
                raise Refused(f"{key}: {error.text}") from error
            entries = list(found.items() if isinstance(found, dict) else found)
            for one in entries:
                yield one
            if not cursor:
                return
            count = _count_after(entries)

    async def kinds(self, prefix: str) -> dict[str, str]:
        """What every key that begins so holds (`zset`, `list`, ...), by the rest of its name."""
        kinds: dict[str, str] = {}
        cursor = 0
        while True:
            cursor, found = await self.ask(self.client.scan(cursor, match=prefix + "*", count=PAGE))
            pipe = self.client.pipeline(transaction=False)
            for key in found:
                pipe.type(key)
            for key, kind in zip(found, await self.ask(pipe.execute()) if found else (), strict=True):
                if kind != b"none":  # the last was taken out of it meanwhile
                    kinds[key.decode(errors="surrogateescape")[len(prefix) :]] = kind.decode()
            if not cursor:
                return kinds


def _count_after(entries: Sequence[tuple[bytes, bytes | float]]) -> int:
    """How many to ask for next, if those are as large as these."""
    size = sum(len(part) for entry in entries for part in entry if isinstance(part, bytes))
    return min(max(PAGE_BYTES * len(entries) // size, 1), PAGE) if size else PAGE


def _said(error: Exception) -> Exception:
    """The same in Redis' own words: without the place in a script, and with what to do where this user may not."""
    text = str(error).partition(" script: ")[0]
    if isinstance(error, exceptions.NoPermissionError):
        return exceptions.NoPermissionError(f"NOPERM {text}; {RIGHTS}")
    return type(error)(text) if isinstance(error, exceptions.ResponseError) else error
