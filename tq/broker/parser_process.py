"""Work that would hold the event loop, done in a process of its own.

A parser of JSON keeps the interpreter to itself: with ten megabytes of tiny objects it takes seconds, in which nobody is
answered and a leader may lose its place. A thread would change nothing. The process starts with the first such work, ends
when there has been none for a while, and is the first to go when memory runs out.
"""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from subprocess import Popen
from typing import Any, TypeVar, cast

from tq.errors import BrokerUnavailable
from tq.telemetry.logs import get_logger

PARTS_MAX = 10_000
"""JSON with no more is read in 30 ms. A batch of 1,000 tasks of ten fields has as many."""
WAITING_BYTES_MAX = 32 * 1024 * 1024
"""Of work that waits, 8 s of it: whoever comes then is told to come again, and waits no longer than that."""
IDLE_S = 60.0
"""How long the process outlives its last work."""
NICENESS = 10
"""It gets what the event loop and the disk leave."""
OOM_SCORE = 500
"""Linux's scale goes from -1000, never, to 1000, first."""
_SIZE_BYTES = 8

_log = get_logger("broker")
T = TypeVar("T")


def takes_long(json: bytes | str) -> bool:
    """Whether reading this text holds a processor for long: by its commas, arrays and objects. What has few of them is long by
    its strings, and quickly read."""
    if isinstance(json, bytes):
        return json.count(b",") + json.count(b"[") + json.count(b"{") > PARTS_MAX
    return json.count(",") + json.count("[") + json.count("{") > PARTS_MAX


class Offload:
    """Runs functions elsewhere, one after the other in the order they come. Only the event loop may call it."""

    def __init__(self, *, idle_s: float = IDLE_S, waiting_bytes_max: float = WAITING_BYTES_MAX) -> None:
        """waiting_bytes_max: of requests that wait; one alone may be larger."""
        self._waiting_bytes_max = waiting_bytes_max
        self._idle_s = idle_s
        self._waiting_bytes = 0
        self._is_closed = False
        self._starting = asyncio.Lock()
        self._helper: _Helper | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def run(self, function: Callable[[], T]) -> T:
        """What the function returns, or raises: one that a module defines, or a `partial` of it.

        Raises BrokerUnavailable when too much waits, and when the process died of it, for want of memory, say.
        """
        request = _framed(function)
        size = len(request)
        if self._waiting_bytes + size > max(self._waiting_bytes_max, size):
            raise BrokerUnavailable(
                "more JSON waits to be read than is read in seconds", retry_after_ms=1_000
            )
        self._waiting_bytes += size
        answer: asyncio.Future[Any] | None = None
        try:
            async with self._starting:
                if self._is_closed:
                    raise _stopping()
                if self._helper is None or self._helper.is_over:
                    self._helper = await _start()
                    if self._is_closed:
                        self._end()
                        raise _stopping()
            answer = self._helper.ask(request)
            self._rest_later()
            return cast(T, await answer)
        finally:
            self._waiting_bytes -= size
            # What is raised here holds this frame, and the frame would hold all of it.
            del function, request, answer

    def close(self) -> None:
        """End the process, for good; who waits for it is told. Calling it twice is allowed."""
        self._is_closed = True
        self._end()

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._helper is not None:
            self._helper.end(_stopping())
            self._helper = None

    def _rest_later(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._idle_s, self._rest)

    def _rest(self) -> None:
        if self._helper is not None and self._helper.waiting:
            self._rest_later()
        else:
            self._end()


class _Helper:
    """The process, seen from the broker: requests and answers are pickled, each behind its length."""

    def __init__(
        self, process: Popen[bytes], source: asyncio.StreamReader, sink: asyncio.StreamWriter
    ) -> None:
        self.waiting: deque[tuple[asyncio.Future[Any], bytes]] = deque()
        """The first is being answered."""
        self.is_over = False
        self._process = process
        self._source = source
        self._sink = sink
        self._listening = asyncio.create_task(self._listen())

    def ask(self, request: bytes) -> asyncio.Future[Any]:
        answer = asyncio.get_running_loop().create_future()
        self.waiting.append((answer, request))
        if len(self.waiting) == 1:
            self._sink.write(request)
        return answer

    def end(self, why: BrokerUnavailable) -> None:
        self.is_over = True
        self._give_up(why)
        self._process.kill()

    async def _listen(self) -> None:
        try:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                while True:
                    self._answered(*await self._next())
        finally:
            # Its end of the socket closes when it has ended; only when the loop ends, too, it has to be told.
            code = _ended(self._process)
            self._sink.close()
            self._give_up(
                BrokerUnavailable(
                    "the broker could not read so much JSON; send less at a time, or send it as bytes"
                )
            )
        if not self.is_over:
            self.is_over = True
            _log.warning(
                "offload_died", "the process that reads large JSON died; the next starts another", code=code
            )

    async def _next(self) -> tuple[bool, Any]:
        size = int.from_bytes(await self._source.readexactly(_SIZE_BYTES), "big")
        return cast(
            "tuple[bool, Any]",
            pickle.loads(await self._source.readexactly(size)),  # noqa: S301  from our own process
        )

    def _answered(self, is_done: bool, found: Any) -> None:
        if not self.waiting:
            return  # it was ended
        answer, _ = self.waiting.popleft()
        if not answer.done():
            if is_done:
                answer.set_result(found)
            else:
                answer.set_exception(found)
        while self.waiting and self.waiting[0][0].done():
            self.waiting.popleft()  # who asked has left
        if self.waiting:
            self._sink.write(self.waiting[0][1])

    def _give_up(self, why: BrokerUnavailable) -> None:
        while self.waiting:
            answer, _ = self.waiting.popleft()
            if not answer.done():
                answer.set_exception(why)


async def _start() -> _Helper:
    ours, its = socket.socketpair()
    with its:
        # Not by the event loop, which forks: gRPC's threads do not take that well. This neither copies memory nor tells them.
        # -P: the working directory is no place for modules. A session of its own: Ctrl-C is for the broker.
        process = Popen(  # noqa: ASYNC220  a millisecond, once a minute at most
            (sys.executable, "-P", "-m", "tq.broker.parser_process"),
            stdin=its.fileno(),
            stdout=its.fileno(),
            start_new_session=True,
        )
    try:
        return _Helper(process, *await asyncio.open_connection(sock=ours))
    except asyncio.CancelledError:
        _ended(process)
        raise


def _stopping() -> BrokerUnavailable:
    return BrokerUnavailable("the broker is stopping; go to another node or try again")


def _ended(process: Popen[bytes]) -> int:
    process.kill()
    return process.wait()


def _framed(message: object) -> bytes:
    data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(data).to_bytes(_SIZE_BYTES, "big") + data


def _serve() -> None:
    """The process itself. It ends with the pipe, so it outlives no broker."""
    os.nice(NICENESS)
    gc.disable()  # while it reads: nearly all of that goes with its last reference
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(str(OOM_SCORE))
    source = sys.stdin.buffer
    with os.fdopen(os.dup(1), "wb") as sink:
        os.dup2(2, 1)  # whoever prints does not write into the answers
        while head := source.read(_SIZE_BYTES):
            sink.write(_framed(_outcome(source.read(int.from_bytes(head, "big")))))
            sink.flush()
            gc.collect()
            gc.freeze()  # what is left are modules, and need not be looked at again


def _outcome(request: bytes) -> tuple[bool, object]:
    try:
        return True, pickle.loads(request)()  # noqa: S301  from the broker
    except Exception as error:  # noqa: BLE001  who asked gets it
        return False, error


if __name__ == "__main__":
    with suppress(BrokenPipeError):
        _serve()
