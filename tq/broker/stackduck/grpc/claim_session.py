"""A worker session that leases jobs by explicit claims, on behalf of ConsumeJobs or DequeueJob callers.

StackDuck clients declare no slots and finish jobs by id, so the session registers with zero capacity. They
are also unaware of sessions: after a leader change, the session re-registers with their leases.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from tq.broker.awaiting import awaited
from tq.broker.backend import ReplyCallback
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.window import JobWindow
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.broker.stackduck.model.names import QUEUE
from tq.errors import Outcome, RateLimited, TqError
from tq.messages import (
    Abort,
    Claim,
    Claimed,
    Deliver,
    Delivery,
    Deregister,
    Extend,
    Heartbeat,
    Push,
    Register,
    Registered,
    Reply,
    Settle,
    SettleItem,
)
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import Cause
from tq.protocol.validate import check_request

BUFFER_BYTES_MAX = 2 * 1024 * 1024
"""Claiming pauses while the buffered payloads exceed this size."""
REREGISTER_DELAY_S = 0.2
"""Delay between attempts to re-register."""


class ClaimSession:
    """The peer of one session.

    A leased job moves from `buffered` to `preparing` (its message is being built) to `tokens` (sent to the
    client and not yet settled, in the order sent).

    Attributes:
        caller: The identity of the session's requests; set by `register`.
        changed: Set when the state changes.
        claimed, claimed_bytes: Job count and payload size of the last claim.
        error: Why the last claim or re-registration failed.
        is_detached: The backend dismissed the session and it has not re-registered yet.
        on_sent: Called with the id of each job sent and the client's worker id. A backend may replace it.
    """

    caller: Caller
    _registration: Register

    def __init__(self, service: Service, on_lost: Callable[[bytes, int], None]) -> None:
        """Prepare a session.

        `on_lost(task_id, token)` is called when the lease of a job sent to the client is revoked.
        """
        self._service = service
        self._on_lost = on_lost
        self.task_types: tuple[str, ...] = ()
        self.buffered: deque[Delivery] = deque()
        self.preparing: dict[bytes, int] = {}
        self.tokens: dict[bytes, int] = {}
        self.changed = asyncio.Event()
        self.window = JobWindow(asyncio.get_running_loop().time)
        self.grace_ms = 0
        self.is_claiming = False
        self.claimed: int | None = None
        self.claimed_bytes = 0
        self.error: TqError | None = None
        self.is_detached = False
        self.on_sent: Callable[[bytes, str], None] = lambda job_id, worker_id: None
        self._dismissals = 0
        self._registering = asyncio.Lock()
        self._reregistration: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._is_closed = False

    @property
    def worker_id(self) -> str:
        return self._registration.worker_id

    def free_slots(self) -> int:
        """How many more jobs the client may hold unfinished. Negative after that limit shrinks.

        Only streams observe it.
        """
        return self.window.size() - len(self.tokens) - len(self.preparing) - len(self.buffered)

    # ------------------------------------------------------------ called by the backend

    def push(self, push: Push) -> None:
        if isinstance(push, Deliver):
            self.accept(push.tasks)
        elif isinstance(push, Abort):
            self._on_abort(push)

    @property
    def is_behind(self) -> bool:
        """Whether the backend should hold deliveries until the buffer shrinks or the next claim."""
        return _payload_size(self.buffered) > BUFFER_BYTES_MAX

    def dismiss(self, error: TqError) -> None:
        """Start re-registering with the current leader."""
        self.task_types = ()
        self.is_detached = True
        self._dismissals += 1
        self.buffered.clear()  # Leases that the new registration omits are redelivered.
        if not self._is_closed and (self._reregistration is None or self._reregistration.done()):
            self._reregistration = asyncio.get_running_loop().create_task(self._reregister())

    # ------------------------------------------------------------ claiming

    async def register(
        self, caller: Caller, *, session_id: bytes, worker: str, task_types: tuple[str, ...]
    ) -> None:
        """Open the session, or change its task types while keeping its leases.

        `caller.peer` must be this session. Raises BadRequest for an invalid name, or the service's error.
        """
        self.caller = caller
        self.task_types = ()
        request = check_request(Register(session_id, worker, (QUEUE,), task_types, 0, (), HEARTBEAT_MS_MAX))
        async with self._registering:
            self._registration = request
            await awaited(self._open)
        if not self.is_detached:
            self.task_types = task_types

    def _open(self, on_reply: ReplyCallback) -> None:
        """Register with the current leases. Raises BadRequest."""

        def registered(reply: Reply | TqError) -> None:
            if isinstance(reply, Registered):
                self.is_detached = False
                self.grace_ms = reply.grace_ms
                for task_id, token in reply.lost:
                    self._on_lost(task_id, token)
                if self._is_closed:
                    self._close()
                self.changed.set()
            on_reply(reply)

        request = self._registration._replace(holds=tuple((self.tokens | self.preparing).items()))
        self._service.handle(self.caller, check_request(request), registered)

    async def _reregister(self) -> None:
        """Re-register within the session grace period.

        If there is no leader, the error ends the stream so that the client can try another node.
        """
        while self.is_detached:
            try:
                async with self._registering:
                    if self.is_detached:
                        await awaited(self._open)
            except TqError as error:
                if not isinstance(error, RateLimited):
                    self.error = error
                    self.changed.set()
                if error.outcome is Outcome.REJECTED:
                    self._lose_all()
                    return
                await asyncio.sleep(REREGISTER_DELAY_S)

    def claim(self, limit: int, wait_ms: int, *, is_rate_limited: bool) -> None:
        """Request up to `limit` jobs. The result appears in `buffered` or `error`."""
        self.is_claiming = True
        self.task_types = self._registration.task_types
        dismissals = self._dismissals

        def failed(error: TqError) -> None:
            self.is_claiming = False
            if dismissals == self._dismissals:
                self.error = error
            self.changed.set()

        def claimed(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                # A broken connection to the leader fails its requests before it dismisses the session.
                asyncio.get_running_loop().call_soon(failed, reply)
                return
            assert isinstance(reply, Claimed)
            self.is_claiming = False
            self.claimed, self.claimed_bytes = len(reply.tasks), _payload_size(reply.tasks)
            self.accept(reply.tasks)

        caller = self.caller if is_rate_limited else self.caller._replace(is_charged=True)
        self._service.handle(caller, Claim(limit, wait_ms), claimed)

    def pop_next(self) -> Delivery:
        """Move the first buffered job to `preparing` and return it."""
        task = self.buffered.popleft()
        self.preparing[task.task_id] = task.token
        return task

    def accept(self, tasks: tuple[Delivery, ...]) -> None:
        """Buffer deliveries, releasing any that the session no longer wants."""
        # A claim made before the task types changed may still be answered.
        wanted = () if self._is_stopped else self.task_types
        self.buffered.extend(each for each in tasks if each.task_type in wanted)
        self._release(each for each in tasks if each.task_type not in wanted)
        self.changed.set()

    def _on_abort(self, abort: Abort) -> None:
        """Settle cancelled or expired leases at once: StackDuck has no way to notify the client."""
        revoked = {(task_id, token) for task_id, token, _ in abort.items}
        self.buffered = deque(each for each in self.buffered if (each.task_id, each.token) not in revoked)
        for task_id, token in revoked:
            self._on_lost(task_id, token)
        self._settle([SettleItem(task_id, token, Cause.CANCELLED) for task_id, token in revoked])

    # ------------------------------------------------------------ renewing and closing

    def renew(self) -> None:
        """Heartbeat and extend every lease. Only for streams, whose disconnection is detected."""
        self.heartbeat()
        leases = self.tokens | self.preparing
        # Include buffered jobs, or one without retries could be dead-lettered before delivery.
        leases.update((each.task_id, each.token) for each in self.buffered)
        if leases:
            items = tuple((task_id, token, LEASE_MS) for task_id, token in leases.items())
            self._service.handle(self.caller, Extend(items), _ignore)

    def heartbeat(self) -> None:
        """Keep the session alive without extending its leases."""
        self._service.handle(self.caller, Heartbeat(), _ignore)

    def stop_claiming(self) -> None:
        """Stop claiming, and release unsent jobs, including any that arrive later."""
        self._is_stopped = True
        self.release_unsent()
        if self.is_claiming:
            # An empty claim supersedes the outstanding one.
            self._service.handle(self.caller, Claim(0), _ignore)

    def release_unsent(self) -> None:
        """Requeue unsent jobs without counting a failure."""
        waiting, self.buffered = self.buffered, deque()
        self.preparing.clear()
        self._release(waiting)

    def on_lease_ended(self, task_id: bytes) -> None:
        """Note that a job's lease has ended, so that the client may get another job."""
        self.tokens.pop(task_id, None)
        self.window.record_finished()
        if not self.is_claiming:
            self.changed.set()

    def abandon(self, suspect_id: bytes) -> None:
        """Close the session after the client is gone. Only the job `suspect_id` counts as a lost lease."""
        token = self.tokens.get(suspect_id)
        if token is not None:
            text = "its consumer left without completing or failing it"
            self._settle([SettleItem(suspect_id, token, Cause.LEASE_LOST, b"", text)])
        self.deregister()

    def deregister(self) -> None:
        """Close the session, requeuing its jobs without counting a failure."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._reregistration is not None:
            self._reregistration.cancel()
        self._lose_all()
        self._close()

    def _lose_all(self) -> None:
        for task_id, token in list(self.tokens.items()):
            self._on_lost(task_id, token)

    def _close(self) -> None:
        self._service.handle(self.caller, Deregister(), lambda _: self._service.disconnected(self))

    def _release(self, tasks: Iterable[Delivery]) -> None:
        self._settle([SettleItem(each.task_id, each.token, Cause.RELEASED) for each in tasks])

    def _settle(self, items: list[SettleItem]) -> None:
        if items:
            self._service.handle(self.caller, Settle(tuple(items)), _ignore)


def _ignore(_: Reply | TqError) -> None:
    """Discard a reply. After a failure, session expiry releases the leases."""


def _payload_size(tasks: Iterable[Delivery]) -> int:
    return sum([len(each.payload) for each in tasks])
