"""One connection to one broker for threads, on a plain socket: no loop and no thread of its own.

How threads share it (leader and followers): whoever waits for an answer and finds nobody at the socket becomes the
leader: it polls, reads, and settles every waiter whose answer came. When its own has come it steps down and wakes
one follower, who leads on. So a single thread does send, poll, recv and nothing else: no switch between threads.

Rules of this file:
- `_mutex` guards the exchange, what is queued to go out, and every call on the socket. The socket is non-blocking,
  so nothing waits inside; `poll` runs outside. A method that says *held* wants the mutex held.
- `_leader` polls for reading. Whoever is in `_present` waits for an answer; who leaves while nobody leads wakes another.
- The descriptor is closed only when nobody is present: who polls it could meet another socket under its number.
- An exception from outside (Ctrl-C, a signal's handler) may strike after any call. So the mutex is a lock made in C, taken
  by `with`: CPython lets nothing in between its taking and the block (3.14 does at first, see CPython #148874). What is
  done inside is a `_Step`: one left half-way ends the connection, whose stream is in doubt. Who is struck while leaving
  leaves again; and if that is struck too, those who follow find the connection silent, and end it.
- Nobody reads while nobody waits. `is_usable` therefore looks at the socket, and so notices a broker that hung up.

One thread's wait for one answer, on a connection that several threads share.

Connecting a blocking socket, with or without TLS, and what to call it when that fails.
"""

from __future__ import annotations

import select
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from types import TracebackType

from tq.client.routing import Address, parse_address
from tq.client.tls import explained, hung_up, unanswered
from tq.client.transport.inflight import InflightRequests, TaskWatch
from tq.client.transport.send_buffer import SendBufferProbe
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError
from tq.messages import Ping, Reply, Request
from tq.protocol.events import Welcomed
from tq.task import TaskView

POLL_SECONDS_MAX = 60.0
"""Nobody looks at the clock more seldom than this."""


class ThreadWaiter:
    """A waiter of an `Exchange`. value: the answer, None until it is there. deadline: on time.monotonic."""

    __slots__ = ("_lock", "deadline", "value")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.value: Reply | TqError | None = None
        self._lock: threading.Lock | None = None

    def settle(self, answer: Reply | TqError) -> None:
        self.value = answer
        self.wake()

    def prepare_sleep(self) -> None:
        """Get ready to sleep; with the link's mutex held, so that no wake is missed."""
        if self._lock is None:
            self._lock = threading.Lock()
            self._lock.acquire()

    def sleep(self, seconds_max: float) -> None:
        """Until `wake`, or the deadline, and no longer than this."""
        assert self._lock is not None
        seconds = min(max(self.deadline - time.monotonic(), 0.0), seconds_max, POLL_SECONDS_MAX)
        self._lock.acquire(timeout=seconds)

    def wake(self) -> None:
        """With the link's mutex held; once is as good as twice."""
        if self._lock is not None and self._lock.locked():
            self._lock.release()


def dial(target: Address, tls: ssl.SSLContext | None, timeout_s: float) -> socket.socket:
    """A connected socket, its TLS handshake done. timeout_s: for each address the name has, and for TLS.

    Raises BrokerUnavailable, AuthenticationFailed when the certificate is not trusted, ProtocolError when what listens
    there speaks no TLS.
    """
    deadline = time.monotonic() + timeout_s
    try:
        sock = socket.create_connection((target.host, target.port), timeout=timeout_s)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                sock.settimeout(max(deadline - time.monotonic(), 0.001))
                sock = tls.wrap_socket(sock, server_hostname=target.host)
        except BaseException:
            sock.close()
            raise
    except TimeoutError as error:
        raise BrokerUnavailable(f"no connection to {target} within {timeout_s:g} s") from error
    except OSError as error:
        raise explained(target, error) from error
    return sock


CONNECT_SECONDS = 5.0
"""TCP, TLS and hello together; two lost SYNs fit."""
KEEPALIVE_SECONDS = 10.0
"""While somebody waits: a peer silent for half of it is asked, and for the whole of it taken for dead."""
READ_BYTES = 64 * 1024
"""One recv. Twice as much and the allocator goes to the system for every read."""

_NOT_NOW = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_READ = select.POLLIN
_READ_WRITE = select.POLLIN | select.POLLOUT


class ClientConnection:
    """One open connection. Made by `Link.open`; once lost it stays lost. Thread-safe."""

    def __init__(self, address: Address, sock: socket.socket, keepalive_s: float) -> None:
        """Use `Link.open`. sock: connected."""
        self.address = address
        sock.setblocking(False)
        self._sock = sock
        self._keepalive_s = keepalive_s
        self._exchange = InflightRequests(str(address))
        self._mutex = threading.Lock()
        self._step = _Step(self)
        self._out: deque[memoryview] = deque()
        self._leader: ThreadWaiter | None = None
        self._present: dict[ThreadWaiter, None] = {}
        self._is_retired = False
        self._is_expecting = False
        self._quiet_since = time.monotonic()
        self._pinged_at: float | None = None
        self._backlog = SendBufferProbe()

    @classmethod
    def open(
        cls,
        address: Address | str,
        *,
        role: str = "client",
        token: str = "",
        name: str = "",
        tls: ssl.SSLContext | None = None,
        timeout_s: float = CONNECT_SECONDS,
        keepalive_s: float = KEEPALIVE_SECONDS,
    ) -> ClientConnection:
        """Connect and say hello.

        token: the API key. name: what this side calls itself, for people. timeout_s: for TCP, TLS and hello together
        (looking up a host name is the system's and not bounded by it). keepalive_s: a peer silent for so long is dead.
        Raises BrokerUnavailable (could not connect, or the broker has no room), AuthenticationFailed (the key, or
            the broker's certificate), ProtocolError (what listens there is not a tq broker).
        """
        target = parse_address(address) if isinstance(address, str) else address
        deadline = time.monotonic() + timeout_s
        link = cls(target, dial(target, tls, timeout_s), keepalive_s)
        try:
            link._greet(role, token, name, deadline)
        except BaseException:
            link.close()
            raise
        return link

    # ------------------------------------------------------------ asking

    def call(self, request: Request, deadline: float = inf) -> Reply:
        """Send one request and wait for its answer. deadline: on time.monotonic.

        Raises what the broker answered, BrokerUnavailable (not sent), OutcomeUnknown (no answer).
        """
        answer = ThreadWaiter(deadline)
        try:
            with self._mutex, self._step:
                self._exchange.send(request, answer)
                self._expect()
                self._write()
            return self._wait(answer)
        except BaseException:
            self._leave(answer)
            raise

    def watch(self, task_ids: Sequence[bytes], found: dict[bytes, TaskView], deadline: float = inf) -> None:
        """Wait until all these tasks have ended; their views (with results) are put into `found` as they come.

        Raises BrokerUnavailable when the connection ends or the deadline passes first, TaskNotFound.
        """
        answer = ThreadWaiter(deadline)
        vigil = TaskWatch(task_ids, found, answer)
        try:
            with self._mutex, self._step:
                self._exchange.watch(vigil)
                self._expect()
                self._write()
            self._wait(answer)
        finally:
            self._leave(answer)
            with self._mutex, self._step:
                self._exchange.unwatch(vigil)

    # ------------------------------------------------------------ state

    @property
    def is_open(self) -> bool:
        return self._exchange.close_reason is None

    @property
    def is_usable(self) -> bool:
        """Open, and the broker has not said that it is stopping. Looks at the socket when nobody else does."""
        exchange = self._exchange
        if exchange.close_reason is None and self._leader is None:
            with self._mutex, self._step:
                if self._leader is None:
                    self._read()
        return exchange.close_reason is None and exchange.draining is None

    @property
    def welcomed(self) -> Welcomed | None:
        """The broker's greeting, with its limits."""
        return self._exchange.welcomed

    def retire(self) -> None:
        """Close as soon as nothing is in flight; watches end then with BrokerUnavailable."""
        with self._mutex, self._step:
            self._is_retired = True
            self._close_if_retired()

    def close(self) -> None:
        """Say goodbye and close. What is unanswered gets OutcomeUnknown. Calling it again does nothing."""
        with self._mutex, self._step:
            self._close()

    def wait_closed(self) -> None:
        """Nothing to wait for: `close` has closed. Here because the asyncio link needs it."""

    def abandon(self) -> None:
        """After a fork, in the child: let go without a word and without the mutex, which a thread that does not
        exist here may hold. The parent's connection goes on."""
        self._sock.close()

    # ------------------------------------------------------------ leader and followers

    def _wait(self, answer: ThreadWaiter) -> Reply:
        """Lead or follow until the answer is there or its time is up."""
        while answer.value is None:
            try:
                with self._mutex, self._step:
                    self._keep_alive(time.monotonic())
                    if answer.value is None and self._exchange.close_reason is not None:
                        # Who was to settle it was interrupted.
                        answer.settle(
                            OutcomeUnknown(f"no answer before the end: {self._exchange.close_reason.text}")
                        )
                    if answer.value is not None:
                        break
                    self._present[answer] = None
                    is_blocked = bool(self._out)
                    if self._leader is None:
                        self._leader = answer
                    else:
                        answer.prepare_sleep()
                if self._leader is answer:
                    self._lead(answer)
                elif is_blocked:
                    self._help_write(answer.deadline)
                else:
                    answer.sleep(self._keepalive_s)
            finally:
                self._leave(answer)
            if answer.value is None and answer.deadline <= time.monotonic():
                with self._mutex, self._step:
                    self._exchange.expire(time.monotonic())
        if isinstance(answer.value, TqError):
            raise answer.value
        return answer.value

    def _leave(self, answer: ThreadWaiter) -> None:
        """Neither lead nor follow any more; another thread leads on. Twice is as good as once."""
        with self._mutex, self._step:
            self._present.pop(answer, None)
            if self._leader is answer:
                self._leader = None
            if self._leader is None and self._present:
                next(iter(self._present)).wake()
            self._close_socket_if_over()

    def _lead(self, answer: ThreadWaiter) -> None:
        """Read, and settle whoever's answer comes, until this thread's own has come or its time is up."""
        while answer.value is None and self._exchange.close_reason is None:
            now = time.monotonic()
            if now >= answer.deadline:
                return
            with self._mutex, self._step:
                self._keep_alive(now)
                wake_at = min(answer.deadline, self._next_beat(), now + POLL_SECONDS_MAX)
                has_bytes = isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0
            if not has_bytes and answer.value is None:
                self._poll(_READ_WRITE if self._out else _READ, wake_at - now)
            with self._mutex, self._step:
                self._write()
                self._read()

    def _help_write(self, deadline: float) -> None:
        """A follower whose bytes did not all leave: the leader may be polling for reading only."""
        self._poll(select.POLLOUT, min(deadline - time.monotonic(), POLL_SECONDS_MAX))
        with self._mutex, self._step:
            self._write()

    def _poll(self, events: int, seconds: float) -> None:
        """For who is present, or has the link to itself: the socket is open still."""
        poll = select.poll()
        poll.register(self._sock, events)
        # Rounded up: waking a moment too early would spin until the deadline.
        poll.poll(max(seconds, 0.0) * 1000 + 1)

    # ------------------------------------------------------------ the socket; all of it held

    def _write(self) -> None:
        """Send what is queued, as much as the socket takes."""
        data = self._exchange.data_to_send()
        if data:
            self._out.append(memoryview(data))
        try:
            while self._out:
                sent = self._sock.send(self._out[0])
                if sent < len(self._out[0]):
                    self._out[0] = self._out[0][sent:]
                else:
                    self._out.popleft()
        except _NOT_NOW:
            return
        except OSError as error:
            self._lose(error)

    def _read(self) -> None:
        """Take in what has arrived, at most READ_BYTES."""
        if self._exchange.close_reason is not None:
            return
        try:
            data = self._sock.recv(READ_BYTES)
        except _NOT_NOW:
            return
        except OSError as error:
            self._lose(error)
            return
        if not data:
            is_new = self._exchange.welcomed is None
            closed = BrokerUnavailable(f"{self.address} closed the connection")
            self._lose(hung_up(self.address) if is_new else closed)
            return
        exchange = self._exchange
        exchange.receive(data)
        self._pinged_at = None
        self._quiet_since = time.monotonic()
        self._is_expecting = exchange.waiting_count > 0
        if exchange.has_replies_to_send:
            self._write()
        if exchange.close_reason is not None:
            self._hang_up()
        self._close_if_retired()

    def _lose(self, error: OSError | TqError) -> None:
        if isinstance(error, TqError):
            self._exchange.fail_all(error)
        elif self._exchange.welcomed is None:
            self._exchange.fail_all(explained(self.address, error))
        else:
            self._exchange.fail_all(BrokerUnavailable(f"connection lost: {error}"))
        self._hang_up()

    def _close(self) -> None:
        self._exchange.close(OutcomeUnknown("this side closed the connection"))
        if self._sock.fileno() >= 0:
            self._write()
            self._hang_up()

    def _close_if_retired(self) -> None:
        if self._is_retired and not self._exchange.waiting_count:
            self._close()

    def _hang_up(self) -> None:
        """Whoever polls wakes up from this."""
        self._out.clear()
        with suppress(OSError):  # it may be down already
            self._sock.shutdown(socket.SHUT_RDWR)
        self._close_socket_if_over()

    def _close_socket_if_over(self) -> None:
        if self._exchange.close_reason is not None and not self._present:
            self._sock.close()

    # ------------------------------------------------------------ is the peer alive; all of it held

    def _expect(self) -> None:
        """Something was asked: silence counts from here, unless it lasts already."""
        if not self._is_expecting:
            self._is_expecting = True
            self._quiet_since = time.monotonic()

    def _next_beat(self) -> float:
        return (self._quiet_since if self._pinged_at is None else self._pinged_at) + self._keepalive_s / 2

    def _keep_alive(self, now: float) -> None:
        if now < self._next_beat():
            return
        is_reached = not self._backlog.is_draining(self._sock)
        if self._pinged_at is not None and is_reached:
            self._lose(BrokerUnavailable(f"{self.address} said nothing for {self._keepalive_s:g} s"))
        elif self._exchange.close_reason is None:
            self._pinged_at = now
            self._exchange.send(Ping(), ThreadWaiter(inf))
            self._write()

    # ------------------------------------------------------------ beginning

    def _greet(self, role: str, token: str, name: str, deadline: float) -> None:
        exchange = self._exchange
        with self._mutex, self._step:
            exchange.hello(role=role, token=token, name=name)
            self._write()
        while exchange.welcomed is None and exchange.close_reason is None:
            now = time.monotonic()
            if now >= deadline:
                raise unanswered(self.address)
            self._poll(_READ_WRITE if self._out else _READ, deadline - now)
            with self._mutex, self._step:
                self._write()
                self._read()
        if exchange.close_reason is not None:
            raise exchange.close_reason


class _Step:
    """What one thread does while it has the mutex: all of it, or the connection ends.

    It is no lock: one whose taking and letting go is code in Python can be interrupted in there, and stays taken for
    ever. Here a step that was left half-way is seen by the next one. An error of ours leaves all as it should be.
    """

    __slots__ = ("_is_under_way", "_link")

    def __init__(self, link: ClientConnection) -> None:
        self._link = link
        self._is_under_way = False

    def __enter__(self) -> None:
        if self._is_under_way:
            self._link._lose(BrokerUnavailable("a call was interrupted while it sent or received"))
        self._is_under_way = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_under_way = error is not None and not isinstance(error, TqError)
