"""Handlers for worker requests."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.sessions.registry import not_registered_error
from tq.broker.stackduck.backend.context import BackendContext
from tq.broker.stackduck.backend.recovery.lost_leases import restore_leases
from tq.broker.stackduck.backend.sessions import LeasedJob, OpenClaim, Session
from tq.broker.stackduck.backend.settle import Done as Ended
from tq.broker.stackduck.backend.settle import Settler
from tq.broker.stackduck.backend.table_fallback import TableFallback
from tq.broker.stackduck.backend.task_control import TaskControl
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.broker.stackduck.model.stored import QUEUED, BadJob, read_job
from tq.broker.stackduck.stores.availability import StoreUnavailable, write_error
from tq.broker.stackduck.stores.batching import PAGE
from tq.broker.stackduck.stores.redis_queue import Lease
from tq.errors import TqError, Unsupported, WorkerNotFound
from tq.messages import (
    SETTLED_LEASE_LOST,
    SETTLED_OK,
    Claim,
    Deregister,
    Done,
    Drain,
    Drained,
    DrainWorker,
    Extend,
    Heartbeat,
    Register,
    Registered,
    SetCapacity,
    Settle,
    Settled,
    SettleItem,
)
from tq.model.ids import to_text
from tq.model.task import Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")


class WorkerHandlers:
    def __init__(
        self,
        context: BackendContext,
        settler: Settler,
        control: TaskControl,
        table: TableFallback,
        *,
        grace_ms: int,
    ) -> None:
        self._table = table
        self._context = context
        self._settler = settler
        self._control = control
        self._grace_ms = grace_ms

    # ------------------------------------------------------------ sessions

    def register(self, peer: Peer, request: Register, on_reply: ReplyCallback) -> None:
        if request.any_type:
            on_reply(Unsupported("the StackDuck backend cannot serve a worker that takes any task type"))
        elif request.queue_weights:
            on_reply(Unsupported("the StackDuck backend does not support queue weights"))
        else:
            self._context.spawn(self._register(peer, request, on_reply))

    async def _register(self, peer: Peer, request: Register, on_reply: ReplyCallback) -> None:
        context = self._context
        session = context.sessions.open(request, peer)
        context.registry.attach(
            request.session_id,
            peer,
            request.heartbeat_ms,
            process=session.process,
            batch_size=request.batch_size,
        )
        listed = dict(sorted(request.holds))  # of two attempts of a job, the later has the higher token
        unknown = [one for one in _not_held(session, listed.items()) if not self._settler.was_settled(*one)]
        # Dispatch nothing until its existing leases are known.
        session.capacity = 0
        try:
            if unknown:
                await self._adopt(session, unknown)
        except TqError as error:
            # Ownership is unknown. Reporting the leases as lost would stop the tasks, so make the worker
            # retry.
            context.registry.release(peer)
            on_reply(error)
            return
        lost = _not_held(session, request.holds)
        # Take the leases back from any broker that the worker used in between.
        known = [held for job_id, held in session.held.items() if listed.get(job_id) == held.token]
        if known:
            await self.hold(known)
        await self._drop_finished(_unlisted(session, listed))
        if context.sessions.get(session.session_id) is not session:
            on_reply(not_registered_error())
            return
        session.capacity = 0 if session.is_drained else request.capacity
        context.publish_worker(session, "registered")
        on_reply(Registered(tuple(lost), self._grace_ms))
        unlisted = _unlisted(session, listed)
        if unlisted:
            context.sessions.deliver(session, unlisted)
        context.wake.set()

    async def _drop_finished(self, unlisted: Sequence[LeasedJob]) -> None:
        """Drop leases that the worker settled on another broker, so that they are not redelivered."""
        if not unlisted:
            return
        with suppress(TqError):  # if unsure, redeliver
            over = await self._context.rows.over([(each.job.job_id, each.job.retries) for each in unlisted])
            for each in unlisted:
                if each.job.job_id in over and not each.settling:
                    self._context.sessions.drop(each)

    async def _adopt(self, session: Session, listed: Sequence[tuple[bytes, int]]) -> None:
        """Adopt valid leases from before a restart or from another broker. Raises TqError."""
        queue = self._context.queue
        try:
            leases = await queue.lease_of([job_id for job_id, _ in listed])
        except StoreUnavailable:
            if self._context.redis is None or queue.store.is_up:
                raise
            await self._adopt_in_table(session, listed)
            return
        valid = {
            job_id: lease._replace(broker=queue.broker)
            for (job_id, token), lease in zip(listed, leases, strict=True)
            if lease is not None and lease.token == token
        }
        async for members in queue.running_members_of(valid):
            mine = [(valid[job_id], member) for job_id, member in members.items()]
            await queue.hold(mine)
            self._take_over(session, mine)

    async def _adopt_in_table(self, session: Session, listed: Sequence[tuple[bytes, int]]) -> None:
        context, tokens = self._context, dict(listed)
        for job in await self._table.adopt(listed):
            if (
                context.sessions.get(session.session_id) is session
                and job.job_id not in context.sessions.held
            ):
                held = LeasedJob(
                    job._replace(status=QUEUED, started_us=None),
                    tokens[job.job_id],
                    member=b"",
                    session=session,
                    now_ms=(job.started_us or 0) // 1000,
                    deadline_ms=context.clock.now_ms() + LEASE_MS,  # only Redis knows of any extension
                    lost=0,
                )
                context.sessions.add(held)

    def _take_over(self, session: Session, runs: Sequence[tuple[Lease, bytes]]) -> None:
        """Move leases to a session. `runs` pairs each lease with its running-set member."""
        sessions, now_ms = self._context.sessions, self._context.clock.now_ms()
        if sessions.get(session.session_id) is not session:
            return  # closed meanwhile, so nothing would settle them
        for lease, member in runs:
            if lease.job_id in sessions.held:
                continue  # concurrent Register requests
            with suppress(BadJob, UnicodeDecodeError):
                job = read_job(member.partition(b":")[2].decode())
                sessions.add(
                    LeasedJob(
                        job,
                        lease.token,
                        member=member,
                        session=session,
                        now_ms=now_ms,
                        deadline_ms=lease.deadline_ms,
                        lost=0,
                    )
                )

    def deregister(self, peer: Peer, request: Deregister, on_reply: ReplyCallback) -> None:
        session = self._session_of(peer, on_reply)
        if session is not None:
            self._context.publish_worker(session, "gone")
            for held in self._close(session):
                self._end(held, Cause.RELEASED, "")
            on_reply(Done())

    def close_lost(self, session_id: bytes) -> None:
        """Close an expired session and requeue the jobs that it has not resumed elsewhere."""
        session = self._context.sessions.get(session_id)
        if session is not None:
            self._context.publish_worker(session, "lost")
            self._context.spawn(
                self._settle_abandoned(self._close(session), Cause.LEASE_LOST, "its worker was lost")
            )

    def disconnected(self, peer: Peer) -> None:
        session = self._context.sessions.get(self._context.registry.session_of(peer))
        self._context.registry.release(peer)
        if session is not None:
            self._context.sessions.end_claim(session)
            self._context.publish_worker(session, "disconnected")

    def _close(self, session: Session) -> list[LeasedJob]:
        """Close a session and return its unsettled leases."""
        held = self._context.sessions.close(session)
        self._context.registry.remove(session.session_id)
        return [each for each in held if not each.settling]

    async def _settle_abandoned(self, left: Sequence[LeasedJob], cause: int, error: str) -> None:
        """Settle the leases of a closed session, except those that have moved to another broker."""
        context = self._context
        leases: Sequence[Lease | None] = [None] * len(left)
        moved: set[bytes] = set()
        if left:
            try:
                leases = await context.queue.lease_of([each.job.job_id for each in left])
            except StoreUnavailable:
                with suppress(StoreUnavailable):
                    moved = await self._table.moved(left)
        for each, lease in zip(left, leases, strict=True):
            if each.settling:
                continue
            is_mine = lease is None or (lease.token, lease.broker) == (each.token, context.queue.broker)
            if is_mine and each.job.job_id not in moved:
                self._end(each, cause, error)
            else:
                context.sessions.drop(each)

    async def stop(self) -> bool:
        """Close all sessions, and return whether leases remain for their workers to resume.

        Leases that cannot be resumed are requeued now, without using a retry.
        """
        left: list[LeasedJob] = []
        stays = False
        for session in list(self._context.sessions):
            held = self._close(session)
            stays |= session.can_move and any(each.member for each in held)
            left += [each for each in held if not (session.can_move and each.member)]
        await self._settle_abandoned(left, Cause.RELEASED, "")
        return stays

    def end_claims(self) -> None:
        for session in self._context.sessions:
            self._context.sessions.end_claim(session)

    # ------------------------------------------------------------ capacity

    def heartbeat(self, peer: Peer, request: Heartbeat, on_reply: ReplyCallback) -> None:
        session = self._session_of(peer, on_reply)
        if session is not None:
            self._context.registry.record_heartbeat(session.session_id, request, session.held)
            on_reply(Done())

    def set_capacity(self, peer: Peer, request: SetCapacity, on_reply: ReplyCallback) -> None:
        session = self._session_of(peer, on_reply)
        if session is not None:
            session.capacity = 0 if session.is_drained else request.capacity
            self._context.publish_worker(session, "capacity" if session.capacity else "draining")
            # Reply after the next dispatch round, so that a burst worker knows whether more work is due.
            self._context.after_round.append(partial(on_reply, Done()))
            self._context.wake.set()

    def drain(self, peer: Peer, request: DrainWorker, on_reply: ReplyCallback) -> None:
        found = [
            each
            for each in self._context.sessions
            if request.worker in (each.registration.worker_id, to_text(each.session_id))
        ]
        if not found:
            on_reply(WorkerNotFound(f"no worker {request.worker!r} is registered at this broker"))
            return
        for session in found:
            session.capacity, session.is_drained = 0, True
            self._context.registry.push(session.session_id, Drain("an operator is draining this worker"))
            self._context.publish_worker(session, "draining")
        on_reply(Drained(tuple(each.session_id for each in found)))

    def claim(self, peer: Peer, request: Claim, on_reply: ReplyCallback) -> None:
        session = self._session_of(peer, on_reply)
        if session is None:
            return
        sessions, timer = self._context.sessions, None
        if request.wait_ms:
            timer = asyncio.get_running_loop().call_later(request.wait_ms / 1000, sessions.end_claim, session)
        sessions.begin_claim(session, OpenClaim(on_reply, request.limit, timer))
        if not request.limit or session.is_drained:
            sessions.end_claim(session)
        self._context.wake.set()

    # ------------------------------------------------------------ settling

    def settle(self, peer: Peer, request: Settle, on_reply: ReplyCallback) -> None:
        session = self._context.sessions.get(self._context.registry.session_of(peer))
        if session is None and any(item.token for item in request.items):
            on_reply(not_registered_error())
        elif any(item.pause for item in request.items):
            on_reply(Unsupported("pause is not supported by the StackDuck backend; use the native backend"))
        else:
            self._settle_items(session, request.items, on_reply)

    def _settle_items(
        self, session: Session | None, items: Sequence[SettleItem], on_reply: ReplyCallback
    ) -> None:
        found = [self._context.sessions.find(session, item.task_id, item.token) for item in items]
        if any(held is not None and self._settler.needs_check(held) for held in found):
            self._context.spawn(self._settle_checked(session, items, on_reply))
        else:
            self._settle(session, items, on_reply)

    def _settle(self, session: Session | None, items: Sequence[SettleItem], on_reply: ReplyCallback) -> None:
        """Settle the items independently and reply when all are done."""
        codes = bytearray([SETTLED_OK] * len(items))
        left = len(items)
        failure: TqError | None = None

        def done(position: int, result: bool | TqError) -> None:
            nonlocal left, failure
            left -= 1
            if isinstance(result, TqError):
                failure = result
            elif not result:
                codes[position] = SETTLED_LEASE_LOST
            if not left:
                on_reply(Settled(bytes(codes)) if failure is None else write_error(failure))

        for position, item in enumerate(items):
            held = self._context.sessions.find(session, item.task_id, item.token)
            before = self._context.sessions.held.get(item.task_id)
            if held is not None:
                self._settler.settle(held, item, partial(done, position))
            elif before is not None and before.settling and before.token == item.token:
                self._context.spawn(self._settle_again(before, session, item, partial(done, position)))
            elif item.token:
                done(position, self._settler.was_settled_as(item))
            else:
                self._control.settle(item, partial(done, position))
        if not items:
            on_reply(Settled(b""))

    async def _settle_again(
        self, held: LeasedJob, session: Session | None, item: SettleItem, done: Ended
    ) -> None:
        """Wait for the settle in flight, then apply this one if that failed."""
        await self._settler.over(held)
        ok = Settled(bytes([SETTLED_OK]))
        self._settle_items(session, (item,), lambda end: done(end if isinstance(end, TqError) else end == ok))

    async def _settle_checked(
        self, session: Session | None, items: Sequence[SettleItem], on_reply: ReplyCallback
    ) -> None:
        """Verify the leases in both stores before settling."""
        context = self._context
        held = [context.sessions.find(session, item.task_id, item.token) for item in items]
        mine = [each for each in held if each is not None and each.member]
        try:
            leases = await context.queue.lease_of([each.job.job_id for each in mine]) if mine else []
        except StoreUnavailable:
            leases = [Lease(each.job.job_id, each.token, 0, "") for each in mine]  # PostgreSQL decides alone
        for each, lease in zip(mine, leases, strict=True):
            if (lease is None or lease.token != each.token) and not each.settling:
                context.sessions.drop(each)
        if context.redis is not None:
            with suppress(StoreUnavailable):
                await self._table.drop_superseded([each for each in held if each is not None])
        self._settle(session, items, on_reply)

    def extend(self, peer: Peer, request: Extend, on_reply: ReplyCallback) -> None:
        session = self._session_of(peer, on_reply)
        if session is None:
            return
        now_ms = self._context.clock.now_ms()
        codes, extended = bytearray(), list[LeasedJob]()
        for job_id, token, ms in request.items:
            held = self._context.sessions.find(session, job_id, token)
            codes.append(SETTLED_LEASE_LOST if held is None else SETTLED_OK)
            if held is not None:
                self._context.sessions.extend(held, now_ms + ms)
                extended.append(held)
        self._context.spawn(self.hold(extended))
        on_reply(Settled(bytes(codes)))

    async def hold(self, extended: Sequence[LeasedJob]) -> None:
        """Write leases to Redis. After an outage, the monitor restores them."""
        broker = self._context.queue.broker
        try:
            await self._context.queue.hold(
                (Lease(held.job.job_id, held.token, held.deadline_ms, broker), held.member)
                for held in extended
                if held.member and not held.settling
            )
        except StoreUnavailable:
            return

    def end_overdue(self) -> None:
        """Time out attempts whose lease has expired."""
        for held in self._context.sessions.overdue(self._context.clock.now_ms()):
            self._end(held, Cause.TIMEOUT, f"ran longer than {LEASE_MS // 60_000} minutes")
            self._context.sessions.abort(held, "the lease expired")

    async def let_go(self) -> None:
        """Release leases of jobs finished by another broker or a StackDuck server."""
        context = self._context
        # Most attempts finish before they need checking.
        since_ms = context.clock.now_ms() - context.intervals.sweep_ms
        held = [
            each
            for each in context.sessions.held.values()
            if each.member and not each.settling and each.started_ms < since_ms
        ]
        for page in batched(held, PAGE):
            leases = await context.queue.lease_of([each.job.job_id for each in page])
            over = await context.rows.over([(each.job.job_id, each.job.retries) for each in page])
            ended = [each for each in page if each.job.job_id in over]
            gone = await context.queue.let_go([(each.job.job_id, each.token, each.member) for each in ended])
            for each, is_gone in zip(ended, gone, strict=True):
                if is_gone and not each.settling and context.sessions.held.get(each.job.job_id) is each:
                    context.sessions.lose(each, "it was ended elsewhere")
            # Redis was flushed without an outage.
            await restore_leases(
                context, [each for each, lease in zip(page, leases, strict=True) if lease is None]
            )

    def _end(self, held: LeasedJob, cause: int, error: str) -> None:
        """Settle an attempt for its worker. If both stores are down, the reaper does it later."""

        def done(result: bool | TqError) -> None:
            if isinstance(result, TqError):
                self._context.sessions.drop(held)
                _log.warning(
                    "job_left", "a settle failed; the reaper will retry it", task_id=to_text(held.job.job_id)
                )

        self._settler.settle(held, SettleItem(held.job.job_id, held.token, cause, b"", error), done)

    def _session_of(self, peer: Peer, on_reply: ReplyCallback) -> Session | None:
        session = self._context.sessions.get(self._context.registry.session_of(peer))
        if session is None:
            on_reply(not_registered_error())
        return session


def _not_held(session: Session, listed: Iterable[tuple[bytes, int]]) -> list[tuple[bytes, int]]:
    """Return the listed leases that the session does not have."""
    return [
        (job_id, token)
        for job_id, token in listed
        if (held := session.held.get(job_id)) is None or held.token != token
    ]


def _unlisted(session: Session, listed: Mapping[bytes, int]) -> list[LeasedJob]:
    """Return the session's leases that the worker did not list."""
    return [
        held
        for job_id, held in session.held.items()
        if listed.get(job_id) != held.token and not held.settling
    ]
