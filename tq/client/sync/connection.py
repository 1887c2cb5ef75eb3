"""A blocking connection to one broker, shared by threads with the leader/followers pattern.

The first waiting thread becomes the leader: it reads the socket and settles all waiters. When its own reply
arrives, it wakes a follower to take over. A single-threaded caller therefore does only send, poll and recv.

- `_mutex` guards the in-flight state, the output queue and all socket calls. The socket is non-blocking, and
  `poll` runs outside the mutex.
- `_present` holds the waiting threads. The descriptor is closed only when it is empty, or a polling thread
  could see the number reused.
- An asynchronous exception, such as Ctrl-C, can follow any call. The mutex is therefore a C lock taken by
  `with`, which CPython does not interrupt (early 3.14 does: CPython #148874). An interrupted `_Step` closes
  the connection, since the stream may be corrupt. An interrupted `_leave` runs again; if that fails too, the
  followers' keepalive closes the connection.
- The leader also asks other nodes about a silent one, outside the mutex. Nobody reads the socket meanwhile.
- No thread reads an idle socket, so `is_usable` does, to detect a disconnect. The kernel probes it, which
  keeps a firewall from forgetting it, and ends it if the broker's host has vanished.
"""

import socket
import ssl
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import ceil, inf
from types import TracebackType

from tq.client.inflight import InflightRequests, TaskWatch
from tq.client.send_buffer import SendBufferProbe
from tq.client.tls import explained, hung_up, newest_context, unanswered
from tq.clock import monotonic_s
from tq.dialling.blocking import connect
from tq.dialling.leader_inquiry import LeaderInquiry, Question
from tq.dialling.routes import Dial
from tq.dialling.selector import Address
from tq.dialling.silence import Action, Silence, Timeouts
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError
from tq.host import READABLE, WRITABLE, input_probe, set_keepalive, wait_for_socket
from tq.messages import Ping, Push, Reply, Request
from tq.model.credentials import check_sendable
from tq.model.task import TaskView
from tq.protocol.events import Welcomed

POLL_SECONDS_MAX = 60.0
"""Longest single poll or sleep."""
CONNECT_SECONDS = 5.0
"""Timeout for TCP, TLS and handshake together. Allows for two lost SYNs."""
KEEPALIVE_SECONDS = 10.0
"""While a caller waits, a silent broker is pinged after half of this time and dropped after all of it."""
IDLE_PROBES = 2
PROBE_INTERVAL_S_MAX = 32_767
"""The longest interval of keepalive probes that Linux accepts."""
READ_BYTES = 64 * 1024
"""Size of one recv. At twice this size, the allocator makes a system call per read."""

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_READ_WRITE = READABLE | WRITABLE


class ThreadWaiter:
    """One thread's wait for a reply. `value` is None until settled; `deadline` uses monotonic_s."""

    __slots__ = ("_lock", "deadline", "value")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.value: Reply | TqError | None = None
        self._lock: threading.Lock | None = None

    def settle(self, reply: Reply | TqError) -> None:
        self.value = reply
        if self._lock is not None:
            self.wake()

    def prepare_sleep(self) -> None:
        """Prepare to wait. Call with the connection's mutex held, so that no wake-up is missed."""
        if self._lock is None:
            self._lock = threading.Lock()
            self._lock.acquire()

    def sleep(self, seconds_max: float) -> None:
        """Sleep until `wake`, the deadline or `seconds_max`, whichever comes first."""
        assert self._lock is not None
        seconds = min(max(self.deadline - monotonic_s(), 0.0), seconds_max, POLL_SECONDS_MAX)
        self._lock.acquire(timeout=seconds)

    def wake(self) -> None:
        """Wake the thread. Call with the connection's mutex held. Idempotent."""
        if self._lock is not None and self._lock.locked():
            self._lock.release()


class ClientConnection:
    """A blocking connection to one node. Create it with `open`. Thread-safe; does not reconnect."""

    def __init__(
        self, dial: Dial, sock: socket.socket, keepalive_s: float, open_other: Callable[..., ClientConnection]
    ) -> None:
        """Take over a socket. open_other: `open`, with this connection's role and credentials."""
        self.dial = dial
        self.address = dial.address
        sock.setblocking(False)
        with suppress(OSError):  # without these options, the next call notices a dead connection
            interval_s = ceil(min(keepalive_s, PROBE_INTERVAL_S_MAX))
            set_keepalive(sock, interval_s=interval_s, probes=IDLE_PROBES, user_timeout_ms=0)
        self._sock = sock
        self._keepalive_s = keepalive_s
        self._open_other = open_other
        self._inflight = InflightRequests(str(self.address))
        self._mutex = threading.Lock()
        self._step = _Step(self)
        self._out: deque[bytes | memoryview] = deque()
        self._leader: ThreadWaiter | None = None
        self._present: dict[ThreadWaiter, None] = {}
        self._is_retired = False
        self._silence = Silence(Timeouts(keepalive_s / 2, keepalive_s / 2), monotonic_s())
        self._send_probe = SendBufferProbe()
        self._has_input = input_probe(sock)

    @classmethod
    def open(
        cls,
        address: Dial | Address | str,
        *,
        role: str = "client",
        token: str = "",
        name: str = "",
        namespace: str = "",
        tls: ssl.SSLContext | None = None,
        timeout_s: float = CONNECT_SECONDS,
        deadline: float = inf,
        keepalive_s: float = KEEPALIVE_SECONDS,
    ) -> ClientConnection:
        """Connect and complete the handshake within `timeout_s`, not counting the DNS lookup.

        address: a `Dial` if the attempt is part of a search.
        deadline: for the whole attempt, including the lookup, which it cannot interrupt.

        Raises BrokerUnavailable (unreachable or full), AuthenticationFailed (bad key or certificate),
        ProtocolError (not a tq broker), or the broker's rejection of the namespace.
        """
        check_sendable(token)
        dial = Dial.of(address)
        try:
            sock, deadline = connect(dial, newest_context(tls), timeout_s, deadline)
        except OSError as error:
            raise explained(dial.address, error) from error
        open_other = partial(cls.open, role=role, token=token, name=name, namespace=namespace, tls=tls)
        connection = cls(dial, sock, keepalive_s, open_other)
        try:
            connection._handshake(role, token, name, namespace, deadline)
        except BaseException:
            connection.close()
            raise
        return connection

    # ------------------------------------------------------------ requests

    def call(self, request: Request, deadline: float = inf) -> Reply:
        """Send a request and wait for its reply until `deadline`, on monotonic_s.

        Raises the broker's error, BrokerUnavailable (not sent) or OutcomeUnknown (no reply).
        """
        waiter = ThreadWaiter(deadline)
        try:
            with self._mutex, self._step:
                self._inflight.send(request, waiter, may_batch=False)
                self._write()
                self._expect()
                seconds = self._lead_if_alone(waiter)
            if seconds > 0:
                self._poll(READABLE, seconds)
            return self._wait(waiter)
        except BaseException:
            self._leave(waiter)
            raise

    def watch(
        self,
        task_ids: Sequence[bytes],
        found: dict[bytes, TaskView],
        deadline: float = inf,
        meanwhile: Callable[[], None] | None = None,
    ) -> None:
        """Fill `found` as the tasks finish.

        meanwhile: called once the watch has started, so that no result is missed while it runs.
        Raises TaskNotFound, or BrokerUnavailable on disconnect or at the deadline.
        """
        waiter = ThreadWaiter(deadline)
        watch = TaskWatch(task_ids, found, waiter)
        try:
            with self._mutex, self._step:
                self._inflight.watch(watch)
                self._expect()
                self._write()
            if meanwhile is not None:
                meanwhile()
            self._wait(waiter)
        finally:
            with self._mutex, self._step:
                self._step_aside(waiter)
                self._inflight.unwatch(watch)

    def call_many(self, requests: Sequence[Request], deadline: float) -> list[Reply | TqError]:
        """Pipeline requests, and return the reply or error of each."""
        waiters = [ThreadWaiter(deadline) for _ in requests]
        with self._mutex, self._step:
            for request, waiter in zip(requests, waiters, strict=True):
                try:
                    self._inflight.send(request, waiter)
                except TqError as error:
                    waiter.settle(error)
            self._expect()
            self._write()
        replies: list[Reply | TqError] = []
        for waiter in waiters:
            try:
                replies.append(self._wait(waiter))
            except TqError as error:
                replies.append(error)
        return replies

    def collect_pushes(self) -> None:
        """Keep key changes and topic messages for `take_pushes`."""
        with self._mutex:
            self._inflight.collect_pushes()

    def take_pushes(self) -> list[Push]:
        with self._mutex:
            return self._inflight.take_pushes()

    def wait_for_push(self, deadline: float) -> None:
        """Return at a push, `wake`, a close or the deadline. Only one thread may wait."""
        waiter = ThreadWaiter(deadline)
        with self._mutex, self._step:
            self._inflight.wait_for_push(waiter)
            self._expect()
        with suppress(TqError):  # the ping of `wake` failed; `is_usable` tells whether that matters
            self._wait(waiter)

    def wake(self) -> None:
        """End the current or next `wait_for_push`. Only data interrupts a poll, so this sends a ping."""
        with self._mutex, self._step:
            if (waiter := self._inflight.wake()) is not None:
                self._inflight.send(Ping(), waiter)
                self._write()

    # ------------------------------------------------------------ state

    @property
    def is_open(self) -> bool:
        return self._inflight.close_reason is None

    @property
    def is_usable(self) -> bool:
        """Whether the connection is open and the broker is not stopping. Reads the socket if it is idle."""
        inflight = self._inflight
        if inflight.close_reason is None and self._leader is None:
            with self._mutex:
                if self._leader is None and (self._step.is_active or self._has_input()):
                    with self._step:
                        self._read()
        return inflight.close_reason is None and inflight.draining is None

    @property
    def welcomed(self) -> Welcomed | None:
        """The broker's WELCOME, with its limits."""
        return self._inflight.welcomed

    @property
    def is_cluster(self) -> bool:
        """Whether the broker has said that it is a cluster's node."""
        return self.welcomed is not None and self.welcomed.is_cluster

    def retire(self) -> None:
        """Close as soon as nothing is in flight; watches end then with BrokerUnavailable."""
        with self._mutex, self._step:
            self._is_retired = True
            self._close_if_idle()

    def close(self) -> None:
        """Send CLOSE and disconnect. Requests in flight get OutcomeUnknown. Idempotent."""
        with self._mutex, self._step:
            self._close()

    def wait_closed(self) -> None:
        """Do nothing; exists to match the asyncio connection."""

    def abandon(self) -> None:
        """Close the descriptor in a forked child. Skips the mutex, which a parent thread may have held."""
        self._sock.close()

    # ------------------------------------------------------------ leader and followers

    def _wait(self, waiter: ThreadWaiter) -> Reply:
        """Wait for a reply or the deadline, reading the socket for all threads if no other thread does."""
        try:
            while waiter.value is None or waiter in self._present:
                with self._mutex, self._step:
                    if self._leader is waiter:
                        if self._out:
                            self._write()
                        self._read()
                    seconds = self._check_deadlines(waiter) if waiter.value is None else 0.0
                    if waiter.value is not None:
                        self._step_aside(waiter)
                        break
                    self._present[waiter] = None
                    is_blocked = bool(self._out)
                    question = self._silence.question
                    if self._leader is None or self._leader is waiter:
                        self._leader = waiter
                        if self._is_tls_buffered():
                            continue
                    else:
                        waiter.prepare_sleep()
                if self._leader is waiter and question is not None:
                    self._ask(question, waiter.deadline)
                elif self._leader is waiter:
                    self._poll(_READ_WRITE if is_blocked else READABLE, seconds)
                elif is_blocked:
                    self._help_write(waiter.deadline)
                else:
                    waiter.sleep(self._keepalive_s)
        except BaseException:
            self._leave(waiter)
            raise
        if isinstance(waiter.value, TqError):
            raise waiter.value
        return waiter.value

    def _lead_if_alone(self, waiter: ThreadWaiter) -> float:
        """Become the reading thread at once if no other waits. Return how long to poll first, or 0."""
        if self._present or self._out or waiter.value is not None or self._is_tls_buffered():
            return 0.0
        if self._silence.question is not None:  # the caller that should have asked it had no time left
            return 0.0
        self._present[waiter] = None
        self._leader = waiter
        return min(min(waiter.deadline, self._silence.due_s) - monotonic_s(), POLL_SECONDS_MAX)

    def _is_tls_buffered(self) -> bool:
        """Whether TLS has decrypted data, which `poll` does not see."""
        return isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0

    def _check_deadlines(self, waiter: ThreadWaiter) -> float:
        """Settle a waiter that can get no reply. Return the time until the next check."""
        now = monotonic_s()
        if now >= self._silence.due_s:
            self._check_silence(now)
        if now >= waiter.deadline:
            self._inflight.expire(now)
        if waiter.value is None and (reason := self._inflight.close_reason) is not None:
            # The thread that should have settled it was interrupted.
            waiter.settle(OutcomeUnknown(f"closed before the reply: {reason.text}"))
        return min(waiter.deadline - now, self._silence.due_s - now, POLL_SECONDS_MAX)

    def _leave(self, waiter: ThreadWaiter) -> None:
        with self._mutex, self._step:
            self._step_aside(waiter)

    def _step_aside(self, waiter: ThreadWaiter) -> None:
        """Stop waiting, and wake another thread if none is reading the socket. Idempotent."""
        self._present.pop(waiter, None)
        if self._leader is waiter:
            self._leader = None
        if self._leader is None and self._present:
            next(iter(self._present)).wake()
        if self._inflight.close_reason is not None:
            self._close_socket_if_over()

    def _help_write(self, deadline: float) -> None:
        """Send this thread's unsent data, since the reading thread may be polling only for reads."""
        self._poll(WRITABLE, min(deadline - monotonic_s(), POLL_SECONDS_MAX))
        with self._mutex, self._step:
            self._write()

    def _poll(self, events: int, seconds: float) -> None:
        """Wait for events on the socket.

        The caller must be in `_present` or own the connection, so that the socket stays open.
        """
        wait_for_socket(self._sock, events, seconds)

    # ------------------------------------------------------------ socket I/O (mutex held)

    def _write(self) -> None:
        """Send as much queued data as the socket accepts."""
        out = self._out
        if data := self._inflight.data_to_send():
            out.append(data)
        try:
            while out:
                sent = self._sock.send(out[0])
                if sent < len(out[0]):
                    out[0] = memoryview(out[0])[sent:]
                else:
                    out.popleft()
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._fail(error)

    def _read(self) -> None:
        """Process up to READ_BYTES without blocking."""
        if self._inflight.close_reason is not None:
            return
        try:
            data = self._sock.recv(READ_BYTES)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._fail(error)
            return
        if not data:
            is_new = self._inflight.welcomed is None
            closed = BrokerUnavailable(f"{self.address} closed the connection")
            self._fail(hung_up(self.address) if is_new else closed)
            return
        inflight = self._inflight
        inflight.receive(data)
        self._silence.heard(monotonic_s(), inflight.awaited)
        if inflight.has_replies_to_send:
            self._write()
        if inflight.close_reason is not None:
            self._shutdown()
        if self._is_retired:
            self._close_if_idle()

    def _fail(self, error: OSError | TqError) -> None:
        if isinstance(error, TqError):
            self._inflight.fail_all(error)
        elif self._inflight.welcomed is None:
            self._inflight.fail_all(explained(self.address, error))
        else:
            self._inflight.fail_all(BrokerUnavailable(f"connection lost: {error}"))
        self._shutdown()

    def _close(self) -> None:
        self._inflight.close(OutcomeUnknown("the client closed the connection"))
        if self._sock.fileno() >= 0:
            self._write()
            self._shutdown()

    def _close_if_idle(self) -> None:
        if not self._inflight.waiting_count:
            self._close()

    def _shutdown(self) -> None:
        """Shut the socket down, which wakes any polling thread."""
        self._out.clear()
        with suppress(OSError):  # it may be down already
            self._sock.shutdown(socket.SHUT_RDWR)
        self._close_socket_if_over()

    def _close_socket_if_over(self) -> None:
        if self._inflight.close_reason is not None and not self._present:
            self._sock.close()

    # ------------------------------------------------------------ silence (mutex held, except by `_ask`)

    def _expect(self) -> None:
        self._silence.expect(monotonic_s())

    def _check_silence(self, now: float) -> None:
        """Ping or drop a broker that has been silent for too long.

        Asking other nodes is left to the reader.
        """
        is_draining = self._send_probe.is_draining(self._sock)
        action = self._silence.check(now, is_draining=is_draining, is_repeatable=self._inflight.is_repeatable)
        if action is Action.LEAVE:
            self.dial.successor = self._silence.successor
            self._fail(BrokerUnavailable(f"{self.address} {self._silence.explain()}"))
        elif action is Action.PING:
            with suppress(
                TqError
            ):  # it is closed, or so many requests are in flight that they serve as pings
                self._inflight.send(Ping(), ThreadWaiter(inf))
                self._write()

    def _ask(self, question: Question, deadline: float) -> None:
        answer = None
        with suppress(TqError):
            other = self._open_other(question.dial, timeout_s=question.timeout_s, deadline=deadline)
            other.close()
            answer = other.welcomed
        with self._mutex, self._step:
            self._silence.answered(question, answer, monotonic_s())

    # ------------------------------------------------------------ handshake

    def _handshake(self, role: str, token: str, name: str, namespace: str, deadline: float) -> None:
        inflight = self._inflight
        with self._mutex, self._step:
            inflight.hello(role=role, token=token, name=name, namespace=namespace)
            self._write()
        while inflight.welcomed is None and inflight.close_reason is None:
            now = monotonic_s()
            if now >= deadline:
                raise unanswered(self.address)
            self._poll(_READ_WRITE if self._out else READABLE, deadline - now)
            with self._mutex, self._step:
                self._write()
                self._read()
        if inflight.close_reason is not None:
            raise inflight.close_reason
        assert inflight.welcomed is not None
        self._silence.inquiry = LeaderInquiry.of(self.dial, inflight.welcomed)


class _Step:
    """Detects an interrupted critical section; the next one then closes the connection.

    It is separate from the mutex because a lock implemented in Python can be interrupted and stay locked. A
    TqError leaves the state consistent and does not count.
    """

    __slots__ = ("_connection", "is_active")

    def __init__(self, connection: ClientConnection) -> None:
        # A cycle would keep a closed connection and its buffers until a full garbage collection.
        self._connection = weakref.ref(connection)
        self.is_active = False

    def __enter__(self) -> None:
        if self.is_active and (connection := self._connection()) is not None:
            connection._fail(BrokerUnavailable("a call was interrupted while it sent or received"))
        self.is_active = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.is_active = error is not None and not isinstance(error, TqError)
