"""DequeueJob: single jobs, leased through a small pool of sessions shared by all callers.

A session serves one job type at a time and switches by re-registering, which keeps its leases. The pool
therefore limits neither job types nor running jobs. Idle sessions without leases are closed, so that the
worker list shows only active ones.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from tq.broker.awaiting import awaited
from tq.broker.backend import ReplyCallback
from tq.broker.service import Caller, Service
from tq.broker.stackduck.grpc.claim_session import ClaimSession
from tq.broker.stackduck.grpc.job_views import JobViewBuilder, lease_of
from tq.broker.stackduck.grpc.leases import LeaseTable
from tq.broker.stackduck.model.jobs import Job
from tq.broker.stackduck.model.names import task_type_of
from tq.errors import LeaseLost, TqError
from tq.messages import Claim, Claimed, Delivery, Reply
from tq.model.limits import CLAIM_TASKS_MAX

SESSIONS_MAX = 32
"""Pool size, and so how many job types are dequeued at once. Calls for others wait for a commit or two."""
IDLE_S = 30.0
"""How long an unused session stays open, so that polling callers reuse it."""
WORKER_NAME = "stackduck-dequeue"


class _PooledSession:
    """A worker session that several `DequeueJob` calls share.

    `users` counts the calls using or awaiting the session. `lock` allows one claim at a time.
    """

    def __init__(self, session: ClaimSession, session_id: bytes) -> None:
        self.session = session
        self.session_id = session_id
        self.users = 0
        self.used_s = 0.0
        self.lock = asyncio.Lock()
        self.is_registered = False

    @property
    def load(self) -> int:
        """Leases held, in thousands."""
        return len(self.session.tokens) // 1_000

    def close(self) -> None:
        if self.is_registered:
            self.session.stop_claiming()
            self.session.deregister()


class Dequeues:
    """Serves DequeueJob. A job that is not finished within LEASE_MS times out."""

    def __init__(
        self,
        service: Service,
        leases: LeaseTable,
        views: JobViewBuilder,
        *,
        new_id: Callable[[], bytes],
        idle_s: float,
    ) -> None:
        self._service = service
        self._leases = leases
        self._views = views
        self._new_id = new_id
        self._idle_s = idle_s
        self._loop = asyncio.get_running_loop()
        self._capacity = asyncio.Semaphore(SESSIONS_MAX)
        """A semaphore that is held once for each session that has users."""
        self._pool: OrderedDict[str, _PooledSession] = OrderedDict()
        """The sessions by their current task type, least recently used first."""
        self._timer: asyncio.TimerHandle | None = None

    async def take(self, caller: Caller, job_type: str, worker_id: str) -> Job | None:
        """Lease one job of this type, or return None if none is due. Raises the service's error."""
        task_type = task_type_of(job_type)
        pooled = await self._join(task_type)
        try:
            async with pooled.lock:
                return await self._take(pooled, caller._replace(peer=pooled.session), task_type, worker_id)
        finally:
            self._leave(pooled)

    def renew(self) -> None:
        """Heartbeat the sessions without extending their leases. Call every few minutes."""
        for pooled in self._pool.values():
            if pooled.is_registered:
                pooled.session.heartbeat()

    def stop(self) -> None:
        """Close all sessions for shutdown, requeuing their jobs without counting a failure."""
        if self._timer is not None:
            self._timer.cancel()
        for pooled in self._pool.values():
            pooled.close()
        self._pool.clear()

    # ------------------------------------------------------------ one call

    async def _take(
        self, pooled: _PooledSession, caller: Caller, task_type: str, worker_id: str
    ) -> Job | None:
        while (task := await self._claim(pooled, caller, task_type)) is not None:
            try:
                view = await self._views.build(caller, task)
            except BaseException:
                pooled.session.buffered.appendleft(task)
                pooled.session.release_unsent()
                raise
            if view is not None:
                self._leases.add(task.task_id, lease_of(pooled.session, task, view.job), worker_id)
                return view.job
            pooled.session.preparing.pop(task.task_id, None)
        return None

    async def _claim(self, pooled: _PooledSession, caller: Caller, task_type: str) -> Delivery | None:
        """Return the next task, reopening the session if it was closed.

        One claim serves every call that waits for the session, so that they share a commit.
        """
        session = pooled.session
        if not session.buffered:
            await asyncio.sleep(0)  # lets the calls that have arrived join, even if a claim does not yield
            if session.task_types != (task_type,):
                await self._register(pooled, caller, task_type)
            try:
                await self._send_claim(session, caller, pooled.users)
            except LeaseLost:
                await self._register(pooled, caller, task_type)
                await self._send_claim(session, caller, pooled.users)
        return session.pop_next() if session.buffered else None

    async def _send_claim(self, session: ClaimSession, caller: Caller, limit: int) -> None:
        """Claim tasks into the buffer. They are released if the caller cancels first."""

        def begin(on_reply: ReplyCallback) -> None:
            def claimed(reply: Reply | TqError) -> None:
                if isinstance(reply, Claimed):
                    session.accept(reply.tasks)
                on_reply(reply)

            self._service.handle(caller, Claim(min(limit, CLAIM_TASKS_MAX)), claimed)

        try:
            await awaited(begin)
        except asyncio.CancelledError:
            session.task_types = ()
            session.release_unsent()
            raise

    async def _register(self, pooled: _PooledSession, caller: Caller, task_type: str) -> None:
        """Switch the session to this task type, releasing buffered jobs."""
        pooled.session.release_unsent()
        # The session may exist from here on, even if the caller cancels before the reply.
        pooled.is_registered = True
        await pooled.session.register(
            caller, session_id=pooled.session_id, worker=WORKER_NAME, task_types=(task_type,)
        )

    # ------------------------------------------------------------ the sessions

    async def _join(self, task_type: str) -> _PooledSession:
        """Get a session for a task type.

        When the pool is full, every call queues, so that busy job types cannot keep the others out.
        """
        pooled = self._pool.get(task_type)
        if pooled is None or not pooled.users or self._capacity.locked():
            await self._capacity.acquire()
            pooled = self._session_for(task_type)
            if pooled.users:
                self._capacity.release()
        pooled.users += 1
        return pooled

    def _leave(self, pooled: _PooledSession) -> None:
        pooled.users -= 1
        pooled.used_s = self._loop.time()
        if not pooled.users:
            self._capacity.release()
            if pooled.session.buffered:  # claimed for a call that has left
                pooled.session.release_unsent()

    def _session_for(self, task_type: str) -> _PooledSession:
        """Return this type's session, a new one, or an unused one. `_capacity` guarantees that one exists."""
        pooled = self._pool.pop(task_type, None)
        if pooled is None and len(self._pool) >= SESSIONS_MAX:
            free = [name for name, each in self._pool.items() if not each.users]
            # Prefer few leases, since re-registering lists them all; then the least recently used.
            pooled = self._pool.pop(min(free, key=lambda name: self._pool[name].load))
        if pooled is None:
            pooled = _PooledSession(ClaimSession(self._service, self._leases.drop), self._new_id())
        self._pool[task_type] = pooled
        if self._timer is None:
            self._timer = self._loop.call_later(self._idle_s, self._close_idle)
        return pooled

    def _close_idle(self) -> None:
        self._timer = None
        idle_since_s = self._loop.time() - self._idle_s
        for task_type, pooled in list(self._pool.items()):
            if not pooled.users and not pooled.session.tokens and pooled.used_s <= idle_since_s:
                del self._pool[task_type]
                pooled.close()
        if self._pool:
            self._timer = self._loop.call_later(self._idle_s, self._close_idle)
