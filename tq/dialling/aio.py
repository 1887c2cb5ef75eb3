"""Carries out a `Dial` on an event loop. `blocking` does the same in the calling thread."""

import _thread
import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from math import inf
from types import BuiltinFunctionType

from tq.clock import monotonic_s
from tq.dialling.lookups import literal, look_up_in_background, record_answer
from tq.dialling.routes import REPEAT_S, STAGGER_S, Dial, Endpoint, Failure, Route
from tq.host import socket_error

LAST_POLL_S = 0.02
"""Extra time after a timeout has passed, so that a loop that was blocked first sees what arrived."""

_Opened = tuple[socket.socket, Endpoint]


async def connect(
    dial: Dial,
    protocol: asyncio.Protocol,
    tls: ssl.SSLContext | None,
    timeout_s: float,
    deadline: float = inf,
) -> float:
    """Connect the protocol, and return the deadline for its own handshake. Raises OSError.

    timeout_s: for TCP, TLS and that handshake. It starts after the lookup.
    deadline: for everything, on the loop's clock.
    """
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    found = literal(dial.address)
    if not (is_literal := bool(found)):
        found = await _look_up(dial, min(dial.lookup_timeout_s(timeout_s), deadline - began_s))
    now_s = loop.time()
    dial.found(found, now_s - began_s)
    deadline = min(deadline, now_s + timeout_s)
    tcp_s = dial.tcp_timeout_s(max(deadline - now_s, 0.0))
    try:
        opened: _Opened | None
        if len(found) > 1:
            opened = await _within(tcp_s, _race(dial))
        else:
            # If TCP is the only step, the loop opens a socket of its own much faster.
            first = _open_plainly(dial, protocol) if tls is None and is_literal else _open(found[0])
            opened = await _within(tcp_s, _with_repeats(dial, first) if dial.is_repeated else first)
    except OSError as error:
        raise dial.tcp_failed(_with_reason(error), tcp_s) from None
    if opened is None:
        dial.reached = found[0]
        return deadline
    sock, dial.reached = opened
    try:
        async with asyncio.timeout_at(deadline if tls else None):
            name = dial.address.host if tls else None
            await loop.create_connection(lambda: protocol, sock=sock, ssl=tls, server_hostname=name)
    except TimeoutError:
        raise dial.tls_timed_out() from None
    except ssl.SSLCertVerificationError:
        dial.failure = Failure.UNTRUSTED
        raise
    return deadline


async def _look_up(dial: Dial, timeout_s: float) -> Sequence[Endpoint]:
    try:
        return await _within(timeout_s, _join_lookup(dial.route))
    except TimeoutError:
        raise dial.lookup_timed_out() from None


def _join_lookup(route: Route) -> Awaitable[Sequence[Endpoint]]:
    """Wait for the route's running lookup, or start one. Cancelling the wait does not end the lookup."""
    if isinstance(_thread.start_new_thread, BuiltinFunctionType):
        return asyncio.wrap_future(look_up_in_background(route))
    # Under gevent or eventlet, a new thread is a greenlet, which uvloop would never let run.
    if route.loop_lookup is None or route.loop_lookup.done():
        route.loop_lookup = asyncio.create_task(_look_up_on_loop(route))
        route.loop_lookup.add_done_callback(lambda done: done.cancelled() or done.exception())
    return asyncio.shield(route.loop_lookup)


async def _look_up_on_loop(route: Route) -> Sequence[Endpoint]:
    began_s = monotonic_s()
    if kept := route.kept(began_s):
        return kept
    rows = await asyncio.get_running_loop().getaddrinfo(*route.address, type=socket.SOCK_STREAM)
    return record_answer(route, rows, began_s)


async def _within[T](seconds: float, step: Awaitable[T]) -> T:
    """Await a step. Raises TimeoutError after `seconds`."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds, lambda: timeout.reschedule(loop.time() + LAST_POLL_S))
        try:
            return await step
        finally:
            timer.cancel()


async def _with_repeats(dial: Dial, first: Awaitable[_Opened | None]) -> _Opened | None:
    """Wait for a connection attempt, and race further ones against it if it is slow.

    The first is cancelled if another wins.
    """
    loop = asyncio.get_running_loop()
    race: asyncio.Task[_Opened] | None = None

    async def run_race() -> _Opened:
        opened = await _race(dial)
        interruption.reschedule(loop.time())
        return opened

    def begin_race() -> None:
        nonlocal race
        race = loop.create_task(run_race())

    timer = loop.call_later(REPEAT_S, begin_race)
    try:
        async with asyncio.timeout(None) as interruption:
            return await first
    except TimeoutError:
        if race is None or not interruption.expired():
            raise
        opened = race.result()
        race = None
        return opened
    finally:
        timer.cancel()
        if race is not None:
            _discard(race)


async def _open_plainly(dial: Dial, protocol: asyncio.Protocol) -> None:
    await asyncio.get_running_loop().create_connection(lambda: protocol, *dial.address)


async def _open(endpoint: Endpoint) -> _Opened:
    # The loop turns Nagle's algorithm off only if the socket names its protocol.
    sock = socket.socket(endpoint.family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        await _connect_socket(sock, endpoint)
    except BaseException:
        sock.close()
        raise
    return sock, endpoint


async def _connect_socket(sock: socket.socket, endpoint: Endpoint) -> None:
    """Connect a socket.

    uvloop's `sock_connect` looks up even an IP address, and so waits behind the application's lookups.
    """
    loop = asyncio.get_running_loop()
    if isinstance(loop, asyncio.BaseEventLoop):  # the one on Windows has no `add_writer`
        await loop.sock_connect(sock, endpoint.sockaddr)
        return
    with suppress(BlockingIOError):
        sock.connect(endpoint.sockaddr)
    has_ended = asyncio.Event()
    loop.add_writer(sock, has_ended.set)
    try:
        await has_ended.wait()
    finally:
        loop.remove_writer(sock)
    if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise socket_error(code)


def _with_reason(error: OSError) -> OSError:
    """Return the error with the system's description, since the event loop's text gives no reason."""
    return socket_error(error.errno) if error.errno and "Connect call failed" in str(error) else error


async def _race(dial: Dial) -> _Opened:
    """Return the first connection that opens. Each endpoint starts after STAGGER_S or after a failure."""
    waiting = deque(dial.endpoints)
    repeats = dial.repeats()
    opening: dict[asyncio.Task[_Opened], Endpoint] = {}
    try:
        while waiting or opening:
            if endpoint := waiting.popleft() if waiting else next(repeats, None):
                opening[asyncio.create_task(_open(endpoint))] = endpoint
            done, _ = await asyncio.wait(
                opening, timeout=STAGGER_S if waiting else REPEAT_S, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                endpoint = opening.pop(task)
                try:
                    return task.result()
                except OSError as error:
                    dial.refusals[endpoint] = _with_reason(error)
        raise OSError("no address accepted the connection")
    finally:
        for task in opening:
            _discard(task)


def _discard(opening: asyncio.Task[_Opened]) -> None:
    if not opening.cancel() and not opening.cancelled() and opening.exception() is None:
        opening.result()[0].close()
