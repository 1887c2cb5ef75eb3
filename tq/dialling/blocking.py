"""Carries out a `Dial` in the calling thread. `aio` does the same on an event loop."""

import selectors
import socket
import ssl
from collections import deque
from typing import cast

from tq.clock import monotonic_s
from tq.dialling.lookups import literal, look_up
from tq.dialling.routes import REPEAT_S, SLOW_LOOKUP_S, STAGGER_S, Dial, Endpoint, Failure
from tq.host import socket_error

TIMEOUT_S_MIN = 0.001
"""The shortest socket timeout. One of zero would make the socket non-blocking."""


def connect(
    dial: Dial, tls: ssl.SSLContext | None, timeout_s: float, deadline: float
) -> tuple[socket.socket, float]:
    """Return a connected socket, and the deadline for the caller's own handshake. Raises OSError.

    timeout_s: for TCP, TLS and that handshake. It starts after the lookup.
    deadline: for everything, on monotonic_s. A lookup may overrun it.
    """
    began_s = monotonic_s()
    found = literal(dial.address) or look_up(dial.route)
    now_s = monotonic_s()
    dial.found(found, now_s - began_s)
    if now_s >= deadline and dial.lookup_s >= SLOW_LOOKUP_S:
        raise dial.lookup_timed_out()
    deadline = min(deadline, now_s + timeout_s)
    tcp_s = dial.tcp_timeout_s(max(deadline - now_s, TIMEOUT_S_MIN))
    try:
        sock, dial.reached = _open_single(dial, tcp_s) if len(found) == 1 else _race(dial, tcp_s)
    except OSError as error:
        raise dial.tcp_failed(error, tcp_s) from None
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return (sock if tls is None else _start_tls(dial, sock, tls, deadline)), deadline
    except BaseException:
        sock.close()
        raise


def _start_tls(dial: Dial, sock: socket.socket, tls: ssl.SSLContext, deadline: float) -> ssl.SSLSocket:
    sock.settimeout(max(deadline - monotonic_s(), TIMEOUT_S_MIN))
    try:
        return tls.wrap_socket(sock, server_hostname=dial.address.host)
    except TimeoutError:
        raise dial.tls_timed_out() from None
    except ssl.SSLCertVerificationError:
        dial.failure = Failure.UNTRUSTED
        raise


def _open_single(dial: Dial, timeout_s: float) -> tuple[socket.socket, Endpoint]:
    """Connect to the only endpoint. A race begins only if that is slow, as a blocking call is cheaper."""
    (endpoint,) = dial.endpoints
    if not dial.is_repeated or timeout_s <= REPEAT_S:
        return _open(endpoint, timeout_s)
    began_s = monotonic_s()
    sock = socket.socket(endpoint.family, socket.SOCK_STREAM)
    try:
        sock.settimeout(REPEAT_S)
        sock.connect(endpoint.sockaddr)
    except TimeoutError:  # the kernel goes on trying
        return _race(dial, timeout_s - REPEAT_S, begun=sock)
    except BaseException as error:
        sock.close()
        if not isinstance(error, OSError) or monotonic_s() - began_s < REPEAT_S:
            raise
        # A socket class that tunnels, such as that of PySocks, gives up for good at its timeout.
        return _open(endpoint, timeout_s - REPEAT_S)
    return sock, endpoint


def _open(endpoint: Endpoint, timeout_s: float) -> tuple[socket.socket, Endpoint]:
    """Connect to one endpoint. With a timeout of zero, it only begins to."""
    sock = socket.socket(endpoint.family, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.connect(endpoint.sockaddr)
    except BaseException as error:
        if timeout_s or not isinstance(error, BlockingIOError):
            sock.close()
            raise
    return sock, endpoint


def _race(dial: Dial, timeout_s: float, begun: socket.socket | None = None) -> tuple[socket.socket, Endpoint]:
    """Return the first connection that opens. Each endpoint starts after STAGGER_S or after a failure.

    begun: a socket that is still connecting to the first endpoint.
    """
    deadline = monotonic_s() + timeout_s
    waiting = deque(dial.endpoints)
    repeats = dial.repeats()
    with selectors.DefaultSelector() as opening:
        try:
            if begun is not None:
                opening.register(begun, selectors.EVENT_WRITE, waiting.popleft())
            while waiting or opening.get_map():
                if (left_s := deadline - monotonic_s()) <= 0:
                    raise TimeoutError
                if endpoint := waiting.popleft() if waiting else next(repeats, None):
                    try:
                        sock, _ = _open(endpoint, 0)
                    except OSError as error:
                        dial.refusals[endpoint] = error
                        continue
                    opening.register(sock, selectors.EVENT_WRITE, endpoint)
                for key, _ in opening.select(min(STAGGER_S if waiting else REPEAT_S, left_s)):
                    sock = cast(socket.socket, opening.unregister(key.fileobj).fileobj)
                    if not (code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                        return sock, key.data
                    sock.close()
                    dial.refusals[key.data] = socket_error(code)
            raise OSError("no address accepted the connection")
        finally:
            for key in list(opening.get_map().values()):
                cast(socket.socket, opening.unregister(key.fileobj).fileobj).close()
