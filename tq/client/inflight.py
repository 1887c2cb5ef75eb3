"""Tracking and batching of one connection's requests, without I/O.

The asyncio and blocking connections both wrap InflightRequests, which is not thread-safe. Every waiter is
settled exactly once:

    reply received                      the reply, or the broker's error
    deadline passed                     OutcomeUnknown
    connection lost after sending       OutcomeUnknown
    connection lost before sending      BrokerUnavailable
    connection lost during a watch      BrokerUnavailable
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import batched
from math import inf
from typing import Protocol

from tq.dialling.silence import Awaited
from tq.errors import (
    BrokerUnavailable,
    Outcome,
    OutcomeUnknown,
    QueueFull,
    RateLimited,
    TaskNotFound,
    TqError,
)
from tq.messages import (
    Done,
    Draining,
    KvChanged,
    Push,
    Reply,
    Request,
    Submit,
    Submitted,
    TaskEnded,
    TopicMessage,
    Watch,
    Watching,
)
from tq.model import ids, limits
from tq.model.limits import BATCH_DEPENDENCIES_MAX
from tq.model.task import TaskSpec, TaskView
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, Failed, PushReceived, ReplyReceived, Welcomed
from tq.protocol.operations import Idempotency, requests_where
from tq.version import VERSION

COALESCED_TASKS_MAX = 1_000
COALESCED_BYTES_MAX = 1024**2
"""Payload bytes per batch. Larger batches add latency and save little."""
DEPENDENCY_BYTES = COALESCED_BYTES_MAX // BATCH_DEPENDENCIES_MAX + 1
"""The bytes that one dependency counts as in a batch, so that it stays within BATCH_DEPENDENCIES_MAX."""
DEADLINE_SPREAD_SECONDS = 1.0
"""Maximum difference between deadlines in a batch, which times out at the earliest one."""
WATCH_IDS_MAX = 1_000
"""Ids per Watch request. The reply may carry every result and should stay well below the frame limit."""
_UNSAFE_WRITES = requests_where(lambda operation: operation.idempotency is Idempotency.UNSAFE_WRITE)


class Waiter(Protocol):
    """Receives one reply. `deadline` is in monotonic seconds, or inf."""

    @property
    def deadline(self) -> float: ...

    def settle(self, reply: Reply | TqError) -> None:
        """Receive the reply. InflightRequests calls this once, and must not be called back."""
        ...


SendAlone = Callable[[Submit, Waiter], None]


class SubmitBatcher:
    """Combines concurrent single-task submits, since a request costs the broker several times more than a
    task.

    Each caller gets its own reply. If the batch is rejected, perhaps for one bad task or a nearly full queue,
    its tasks are resent individually. Task ids make that idempotent.
    """

    def __init__(self) -> None:
        self.specs: list[TaskSpec] = []
        self._waiters: list[Waiter] = []
        self._bytes = 0
        self._deadline = 0.0

    def try_add(self, request: Submit, waiter: Waiter) -> bool:
        """Add a submit, or return False if the batch must be flushed first."""
        spec, deadline = request.tasks[0], waiter.deadline
        size = len(spec.payload) + DEPENDENCY_BYTES * len(spec.dependencies)
        if not self.specs:
            self._deadline = deadline
        elif (
            len(self.specs) >= COALESCED_TASKS_MAX
            or self._bytes + size > COALESCED_BYTES_MAX
            # With no deadlines, inf - inf is NaN and the comparison is false.
            or abs(deadline - self._deadline) > DEADLINE_SPREAD_SECONDS
        ):
            return False
        elif deadline < self._deadline:
            self._deadline = deadline
        self.specs.append(spec)
        self._waiters.append(waiter)
        self._bytes += size
        return True

    def flush(self, send_alone: SendAlone) -> tuple[Submit, Waiter]:
        """Return the batch and its waiter, and start a new one. `send_alone` resends after a rejection."""
        request = Submit(tuple(self.specs))
        waiters, self.specs, self._waiters, self._bytes = self._waiters, [], [], 0
        if len(waiters) == 1:
            return request, waiters[0]
        return request, _BatchWaiter(request, waiters, self._deadline, send_alone)


class _BatchWaiter:
    """Distributes the reply to a batched submit."""

    __slots__ = ("_send_alone", "_request", "_waiters", "deadline")

    def __init__(
        self, request: Submit, waiters: list[Waiter], deadline: float, send_alone: SendAlone
    ) -> None:
        self._request, self._waiters, self.deadline = request, waiters, deadline
        self._send_alone = send_alone

    def settle(self, reply: Reply | TqError) -> None:
        if isinstance(reply, Submitted):
            self._distribute(reply)
        elif isinstance(reply, QueueFull | RateLimited) or (
            isinstance(reply, TqError) and reply.outcome is Outcome.REJECTED
        ):
            for spec, waiter in zip(self._request.tasks, self._waiters, strict=True):
                self._send_alone(Submit((spec,)), waiter)
        else:
            for waiter in self._waiters:
                waiter.settle(_copy(reply))

    def _distribute(self, reply: Submitted) -> None:
        """Settle each waiter. New tasks in the same state share one reply object."""
        created_ms, states, existing = reply
        found = {one.position: (one._replace(position=0),) for one in existing}
        of_state: dict[bytes, Submitted] = {}
        for position, waiter in enumerate(self._waiters):
            state = states[position : position + 1]
            if position in found:
                own = Submitted(created_ms, state, found[position])
            elif state in of_state:
                own = of_state[state]
            else:
                own = of_state[state] = Submitted(created_ms, state)
            waiter.settle(own)


def _copy(reply: Reply | TqError) -> Reply | TqError:
    """Copy an error: raising one instance in two places would mix the tracebacks."""
    if isinstance(reply, TqError):
        return type(reply)(reply.text, retry_after_ms=reply.retry_after_ms, leader=reply.leader)
    return reply


class TaskWatch:
    """A wait for tasks to finish. Their views are added to the caller's `found` dict."""

    __slots__ = ("found", "missing", "waiter")

    def __init__(self, task_ids: Sequence[bytes], found: dict[bytes, TaskView], waiter: Waiter) -> None:
        self.missing = set(task_ids)
        self.found = found
        self.waiter = waiter


class InflightRequests:
    """Matches replies to waiters and passes every push to `on_push`."""

    def __init__(self, peer: str, on_push: Callable[[Push], None] | None = None) -> None:
        """Start without requests. peer: the address, for error texts."""
        self._peer = peer
        self._on_push = on_push
        self._connection = Connection(Role.PEER)
        self._waiting: dict[int, Waiter] = {}
        self._watches: dict[bytes, list[TaskWatch]] = {}
        self._unsent_watch_ids: list[bytes] = []
        self._batcher = SubmitBatcher()
        self._pushes: list[Push] | None = None
        self._push_waiter: Waiter | None = None
        self._is_woken = False
        self._last_id = 0
        self._last_sent_id = 0
        self._unsafe_ids: deque[int] = deque()
        """The requests that are unsafe to repeat, oldest first. Some may have ended."""
        self.requests_max = limits.REQUESTS_MAX
        """In-flight limit: the lower of ours and the broker's."""
        self.welcomed: Welcomed | None = None
        """The broker's WELCOME, once the handshake has completed."""
        self.close_reason: TqError | None = None
        """Why the connection has closed, or None while it is open."""
        self.draining: Draining | None = None
        """Set once the broker announces that it is stopping."""

    # ------------------------------------------------------------ out

    def hello(self, *, role: str, token: str, name: str, namespace: str = "") -> None:
        """Start the handshake, which ends by setting `welcomed` or `close_reason`."""
        if self.close_reason is None:  # a full broker sends CLOSE without waiting for HELLO
            self._connection.start_hello(role, token, name, f"tq-python/{VERSION}", namespace)

    def send(self, request: Request, waiter: Waiter, *, may_batch: bool = True) -> None:
        """Queue a request. If this raises, nothing was sent and the waiter is not kept.

        Consecutive single-task submits are batched until the next `data_to_send`. Order is preserved.
        may_batch: false if the caller writes at once, so that nothing could join the request.
        """
        if self.close_reason is not None:
            raise BrokerUnavailable(f"the connection to {self._peer} is closed: {self.close_reason.text}")
        if may_batch and type(request) is Submit and len(request.tasks) == 1 and request.sender is None:
            if not self._batcher.try_add(request, waiter):
                self._send_batch()
                self._batcher.try_add(request, waiter)
            return
        if self._batcher.specs:
            self._send_batch()
        self._send_now(request, waiter)

    def watch(self, watch: TaskWatch) -> None:
        """Start a watch. Watches are batched until the next `data_to_send`.

        The waiter gets Done when all tasks have finished, or TaskNotFound if one is unknown.
        """
        if self.close_reason is not None:
            raise BrokerUnavailable(f"the connection to {self._peer} is closed: {self.close_reason.text}")
        for task_id in watch.missing:
            watches = self._watches.get(task_id)
            if watches is None:
                self._watches[task_id] = [watch]
                self._unsent_watch_ids.append(task_id)
            else:
                watches.append(watch)

    def unwatch(self, watch: TaskWatch) -> None:
        """Cancel a watch without settling its waiter. Later pushes for it are ignored."""
        for task_id in watch.missing:
            watches = self._watches.get(task_id, [])
            if watch in watches:
                watches.remove(watch)
            if not watches:
                self._watches.pop(task_id, None)

    def close(self, error: TqError) -> None:
        """Queue a CLOSE and fail all waiters."""
        if self.close_reason is None:
            self._connection.send_close()
            self.fail_all(error)

    def data_to_send(self) -> bytes:
        """Return the queued bytes. Their requests count as sent from now on."""
        if self._batcher.specs:
            self._send_batch()
        if self._unsent_watch_ids:
            self._send_watches()
        self._last_sent_id = self._last_id
        return self._connection.data_to_send()

    @property
    def unsent_count(self) -> int:
        """The requests that are encoded and queued. Submits that may yet be batched do not count."""
        return self._last_id - self._last_sent_id

    @property
    def has_replies_to_send(self) -> bool:
        """Whether receiving queued any output, such as the reply to a ping."""
        return self._connection.pending_out_bytes > 0

    # ------------------------------------------------------------ in

    def receive(self, data: bytes) -> None:
        if lone := self._connection.receive_lone_reply(data):
            if (waiter := self._waiting.pop(lone[0], None)) is not None:
                waiter.settle(lone[1])
            return
        for event in self._connection.receive(data):
            cls = type(event)
            if cls is ReplyReceived:
                waiter = self._waiting.pop(event.request_id, None)  # type: ignore[union-attr]
                if waiter is not None:
                    waiter.settle(event.reply)  # type: ignore[union-attr]
            elif isinstance(event, PushReceived):
                self._push(event.push)
            elif isinstance(event, Welcomed):
                self.welcomed = event
                self.requests_max = min(event.requests_max or limits.REQUESTS_MAX, limits.REQUESTS_MAX)
            elif isinstance(event, CloseReceived):
                self.fail_all(event.error or BrokerUnavailable(f"{self._peer} closed the connection"))
            elif isinstance(event, Failed):
                self.fail_all(event.error)

    def fail_all(self, cause: TqError) -> None:
        """Mark the connection closed and fail all waiters. Only the first call has an effect."""
        if self.close_reason is not None:
            return
        self.close_reason = cause
        waiting, self._waiting = self._waiting, {}
        watching, self._watches = self._watches, {}
        self._unsent_watch_ids.clear()
        self._fail_batch(cause)
        self._end_push_wait()
        for request_id, waiter in waiting.items():
            if request_id > self._last_sent_id:
                waiter.settle(
                    BrokerUnavailable(f"not sent: the connection to {self._peer} ended: {cause.text}")
                )
            else:
                waiter.settle(
                    OutcomeUnknown(f"no reply before the connection to {self._peer} ended: {cause.text}")
                )
        for watch in _distinct_watches(watching):
            watch.waiter.settle(BrokerUnavailable(f"the connection to {self._peer} ended: {cause.text}"))

    # ------------------------------------------------------------ time

    def expire(self, now: float) -> float:
        """Fail overdue waiters and return the next deadline, or inf."""
        earliest = inf
        for request_id, waiter in list(self._waiting.items()):
            if waiter.deadline <= now:
                del self._waiting[request_id]
                waiter.settle(OutcomeUnknown(f"{self._peer} did not answer in time"))
            elif waiter.deadline < earliest:
                earliest = waiter.deadline
        for watch in _distinct_watches(self._watches):
            if watch.waiter.deadline <= now:
                self.unwatch(watch)
                watch.waiter.settle(BrokerUnavailable("the wait timed out"))
            elif watch.waiter.deadline < earliest:
                earliest = watch.waiter.deadline
        if self._push_waiter is not None:
            if self._push_waiter.deadline <= now:
                self._end_push_wait()
            else:
                earliest = min(earliest, self._push_waiter.deadline)
        return earliest

    @property
    def waiting_count(self) -> int:
        """Requests without a reply, including unsent ones."""
        return len(self._waiting) + len(self._batcher.specs)

    @property
    def is_repeatable(self) -> bool:
        """Whether every request without a reply could be sent again to another node."""
        self._forget_ended_unsafe_writes()
        return not self._unsafe_ids

    @property
    def awaited(self) -> Awaited:
        if self._waiting or self._batcher.specs:
            return Awaited.REPLY
        return Awaited.PUSH if self._watches or self._push_waiter is not None else Awaited.NOTHING

    # ------------------------------------------------------------ key changes and topic messages

    def collect_pushes(self) -> None:
        """Keep pushes for `take_pushes` from now on."""
        self._pushes = []

    def take_pushes(self) -> list[Push]:
        pushes, self._pushes = self._pushes, []
        return pushes or []

    def wait_for_push(self, waiter: Waiter) -> None:
        """Settle the one waiter with Done at a push, a wake-up, a close or its deadline."""
        self._push_waiter = waiter
        if self._pushes or self._is_woken or self.close_reason is not None:
            self._is_woken = False
            self._end_push_wait()

    def wake(self) -> Waiter | None:
        """Return the waiter for the caller to settle. If there is none, the next wait ends at once."""
        waiter, self._push_waiter = self._push_waiter, None
        self._is_woken = waiter is None
        return waiter

    def _end_push_wait(self) -> None:
        waiter, self._push_waiter = self._push_waiter, None
        if waiter is not None:
            waiter.settle(Done())

    # ------------------------------------------------------------ submitting

    def _send_now(self, request: Request, waiter: Waiter) -> None:
        self._last_id = request_id = self._connection.send_request(request)
        self._waiting[request_id] = waiter
        if type(request) in _UNSAFE_WRITES:
            self._forget_ended_unsafe_writes()
            self._unsafe_ids.append(request_id)

    def _forget_ended_unsafe_writes(self) -> None:
        while self._unsafe_ids and self._unsafe_ids[0] not in self._waiting:
            self._unsafe_ids.popleft()

    def _send_batch(self) -> None:
        self._send_or_fail(*self._batcher.flush(self._send_or_fail))

    def _send_or_fail(self, request: Submit, waiter: Waiter) -> None:
        """Send without batching, reporting any error to the waiter."""
        try:
            self._send_now(request, waiter)
        except TqError as error:
            waiter.settle(error)

    def _fail_batch(self, cause: TqError) -> None:
        if self._batcher.specs:
            _, waiter = self._batcher.flush(self._send_or_fail)
            waiter.settle(BrokerUnavailable(f"not sent: the connection to {self._peer} ended: {cause.text}"))

    # ------------------------------------------------------------ watching

    def _push(self, push: Push) -> None:
        if isinstance(push, TaskEnded):
            self._on_tasks_ended(push.tasks)
        elif isinstance(push, Draining):
            self.draining = push
            self._end_push_wait()
        elif self._pushes is not None and isinstance(push, KvChanged | TopicMessage):
            self._pushes.append(push)
            self._end_push_wait()
        if self._on_push is not None:
            self._on_push(push)

    def _send_watches(self) -> None:
        task_ids, self._unsent_watch_ids = self._unsent_watch_ids, []
        for chunk in batched(task_ids, WATCH_IDS_MAX):
            waiter = _WatchWaiter(self, chunk)
            try:
                self.send(Watch(chunk), waiter)
            except TqError as error:
                waiter.settle(error)

    def _on_tasks_ended(self, views: Sequence[TaskView]) -> None:
        for view in views:
            for watch in self._watches.pop(view.task_id, ()):
                watch.found[view.task_id] = view
                watch.missing.discard(view.task_id)
                if not watch.missing:
                    watch.waiter.settle(Done())

    def _on_watch_reply(self, task_ids: Sequence[bytes], reply: Reply | TqError) -> None:
        if isinstance(reply, Watching):
            self._on_tasks_ended(reply.ended)
            for task_id in reply.unknown:
                self._fail_watches(task_id, TaskNotFound(f"no task has the id {ids.to_text(task_id)}"))
        elif isinstance(reply, TqError):
            for task_id in task_ids:
                self._fail_watches(task_id, reply)

    def _fail_watches(self, task_id: bytes, error: TqError) -> None:
        for watch in tuple(self._watches.get(task_id, ())):
            self.unwatch(watch)
            # Copy the error: raising one instance in two places would mix the tracebacks.
            watch.waiter.settle(
                type(error)(error.text, retry_after_ms=error.retry_after_ms, leader=error.leader)
            )


class _WatchWaiter:
    """Waiter for one Watch request. It needs no deadline, since each watch has its own."""

    __slots__ = ("_inflight", "_task_ids")
    deadline = inf

    def __init__(self, inflight: InflightRequests, task_ids: tuple[bytes, ...]) -> None:
        self._inflight = inflight
        self._task_ids = task_ids

    def settle(self, reply: Reply | TqError) -> None:
        self._inflight._on_watch_reply(self._task_ids, reply)


def _distinct_watches(watches: dict[bytes, list[TaskWatch]]) -> list[TaskWatch]:
    return list({id(watch): watch for of_task in watches.values() for watch in of_task}.values())
