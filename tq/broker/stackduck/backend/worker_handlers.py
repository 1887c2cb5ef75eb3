"""What workers ask: registering, beating, claiming, settling, extending, leaving."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from tq.broker.backend import Answer, Peer
from tq.broker.sessions.registry import not_registered_error
from tq.broker.stackduck.backend.context import Parts
from tq.broker.stackduck.backend.recovery.lost_leases import hold_again
from tq.broker.stackduck.backend.sessions import Held, OpenClaim, Session
from tq.broker.stackduck.backend.settle import Done as Ended
from tq.broker.stackduck.backend.settle import Settling
from tq.broker.stackduck.backend.task_control import ByName
from tq.broker.stackduck.model.enqueue import LEASE_MS
from tq.broker.stackduck.model.stored import BadJob, read_job
from tq.broker.stackduck.stores.availability import StoreAway, outward
from tq.broker.stackduck.stores.batching import PAGE
from tq.broker.stackduck.stores.redis_queue import Lease
from tq.errors import TqError, WorkerNotFound
from tq.ids import to_text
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
from tq.task import Cause
from tq.telemetry.logs import get_logger

_log = get_logger("stackduck")


class Attendance:
    def __init__(self, parts: Parts, settling: Settling, by_name: ByName, *, grace_ms: int) -> None:
        self._parts = parts
        self._settling = settling
        self._by_name = by_name
        self._grace_ms = grace_ms

    # ------------------------------------------------------------ coming and going

    def register(self, peer: Peer, request: Register, answer: Answer) -> None:
        self._parts.spawn(self._register(peer, request, answer))

    async def _register(self, peer: Peer, request: Register, answer: Answer) -> None:
        parts = self._parts
        session = parts.sessions.open(request)
        parts.roster.attach(request.session_id, peer, request.heartbeat_ms)
        listed = dict(request.holds)
        unknown = [each for each in _not_held(session, listed) if not self._settling.was_settled(*each)]
        # Until it is known what it holds: it would be handed more than it has room for.
        session.capacity = 0
        try:
            if unknown:
                await self._adopt(session, unknown)
        except StoreAway as error:
            # Nobody knows whose they are. Told that they are lost, the worker would stop them; so it works on, and comes again.
            parts.roster.release(peer)
            answer(error)
            return
        lost = _not_held(session, listed)
        # It may have been at another broker meanwhile, which has the leases then.
        known = [held for job_id, held in session.held.items() if listed.get(job_id) == held.token]
        if known:
            await self.hold(known)
        await self._forget_ended(_unheard(session, listed))
        if parts.sessions.get(session.session_id) is not session:
            answer(not_registered_error())
            return
        session.capacity = 0 if session.is_drained else request.capacity
        parts.announce_worker(session, "registered")
        answer(Registered(tuple(lost), self._grace_ms))
        unheard = _unheard(session, listed)
        if unheard:
            parts.sessions.hand_out(session, unheard)
        parts.wake.set()

    async def _forget_ended(self, unheard: Sequence[Held]) -> None:
        """Its worker may have ended these at another broker, and would be handed them once more."""
        if not unheard:
            return
        with suppress(TqError):  # nobody can tell: it is handed them
            over = await self._parts.rows.over([(each.job.job_id, each.job.retries) for each in unheard])
            for each in unheard:
                if each.job.job_id in over and not each.settling:
                    self._parts.sessions.drop(each)

    async def _adopt(self, session: Session, listed: Sequence[tuple[bytes, int]]) -> None:
        """Leases from before a restart, or of another broker, that still stand are this session's. Raises StoreAway."""
        redis = self._parts.redis
        leases = await redis.lease_of([job_id for job_id, _ in listed])
        standing = {
            job_id: lease._replace(broker=redis.broker)
            for (job_id, token), lease in zip(listed, leases, strict=True)
            if lease is not None and lease.token == token
        }
        async for members in redis.running_members_of(standing):
            mine = [(standing[job_id], member) for job_id, member in members.items()]
            await redis.hold(mine)
            self._take_over(session, mine)

    def _take_over(self, session: Session, runs: Sequence[tuple[Lease, bytes]]) -> None:
        """runs: with their members of the running set."""
        sessions, now_ms = self._parts.sessions, self._parts.clock.now_ms()
        if sessions.get(session.session_id) is not session:
            return  # it was closed meanwhile, and nobody would end them
        for lease, member in runs:
            if lease.job_id in sessions.held:
                continue  # its worker registered twice at once
            with suppress(BadJob, UnicodeDecodeError):
                job = read_job(member.partition(b":")[2].decode())
                sessions.add(
                    Held(
                        job,
                        lease.token,
                        member=member,
                        session=session,
                        now_ms=now_ms,
                        deadline_ms=lease.deadline_ms,
                        lost=0,
                    )
                )

    def deregister(self, peer: Peer, request: Deregister, answer: Answer) -> None:
        session = self._session_of(peer, answer)
        if session is not None:
            self._parts.announce_worker(session, "gone")
            for held in self._close(session):
                self._end(held, Cause.RELEASED, "")
            answer(Done())

    def close_lost(self, session_id: bytes) -> None:
        """Its worker fell silent, or left and did not come back: what it held goes back, but for what it took along."""
        session = self._parts.sessions.get(session_id)
        if session is not None:
            self._parts.announce_worker(session, "lost")
            self._parts.spawn(self._end_left(self._close(session), Cause.LEASE_LOST, "its worker was lost"))

    def disconnected(self, peer: Peer) -> None:
        session = self._parts.sessions.get(self._parts.roster.session_of(peer))
        self._parts.roster.release(peer)
        if session is not None:
            self._parts.sessions.end_claim(session)
            self._parts.announce_worker(session, "disconnected")

    def _close(self, session: Session) -> list[Held]:
        """What is still to be ended of it."""
        held = self._parts.sessions.close(session)
        self._parts.roster.remove(session.session_id)
        return [each for each in held if not each.settling]

    async def _end_left(self, left: Sequence[Held], cause: int, error: str) -> None:
        """End these, but for those that somebody else has by now: their worker went to another broker, which has the lease."""
        parts = self._parts
        leases: Sequence[Lease | None] = [None] * len(left)
        if left:
            with suppress(StoreAway):
                leases = await parts.redis.lease_of([each.job.job_id for each in left])
        for each, lease in zip(left, leases, strict=True):
            if each.settling:
                continue
            if lease is None or (lease.token, lease.broker) == (each.token, parts.redis.broker):
                self._end(each, cause, error)
            else:
                parts.sessions.drop(each)

    async def stop(self) -> bool:
        """The broker goes. Whether leases are left: workers take along what they hold, to another broker or to this one when it
        is back. What nobody can take along goes back uncharged, at once."""
        left: list[Held] = []
        stays = False
        for session in list(self._parts.sessions):
            held = self._close(session)
            stays |= session.can_move and any(each.member for each in held)
            left += [each for each in held if not (session.can_move and each.member)]
        await self._end_left(left, Cause.RELEASED, "")
        return stays

    def end_claims(self) -> None:
        for session in self._parts.sessions:
            self._parts.sessions.end_claim(session)

    # ------------------------------------------------------------ room

    def heartbeat(self, peer: Peer, request: Heartbeat, answer: Answer) -> None:
        session = self._session_of(peer, answer)
        if session is not None:
            self._parts.roster.record_heartbeat(session.session_id, request, session.held)
            answer(Done())

    def set_capacity(self, peer: Peer, request: SetCapacity, answer: Answer) -> None:
        session = self._session_of(peer, answer)
        if session is not None:
            session.capacity = 0 if session.is_drained else request.capacity
            self._parts.announce_worker(session, "capacity" if session.capacity else "draining")
            # A worker that asks whether there is more for it is answered when somebody has looked.
            self._parts.asked.append(partial(answer, Done()))
            self._parts.wake.set()

    def drain(self, peer: Peer, request: DrainWorker, answer: Answer) -> None:
        found = [
            each
            for each in self._parts.sessions
            if request.worker in (each.said.worker_id, to_text(each.session_id))
        ]
        if not found:
            answer(WorkerNotFound(f"no worker {request.worker!r} is registered at this broker"))
            return
        for session in found:
            session.capacity, session.is_drained = 0, True
            self._parts.roster.push(session.session_id, Drain("an operator drains this worker"))
            self._parts.announce_worker(session, "draining")
        answer(Drained(tuple(each.session_id for each in found)))

    def claim(self, peer: Peer, request: Claim, answer: Answer) -> None:
        session = self._session_of(peer, answer)
        if session is None:
            return
        sessions, timer = self._parts.sessions, None
        if request.wait_ms:
            timer = asyncio.get_running_loop().call_later(request.wait_ms / 1000, sessions.end_claim, session)
        sessions.begin_claim(session, OpenClaim(answer, request.limit, timer))
        if not request.limit or session.is_drained:
            sessions.end_claim(session)
        self._parts.wake.set()

    # ------------------------------------------------------------ ends

    def settle(self, peer: Peer, request: Settle, answer: Answer) -> None:
        session = self._parts.sessions.get(self._parts.roster.session_of(peer))
        if session is None and any(item.token for item in request.items):
            answer(not_registered_error())
        else:
            self._settle_sure(session, request.items, answer)

    def _settle_sure(self, session: Session | None, items: Sequence[SettleItem], answer: Answer) -> None:
        found = [self._parts.sessions.find(session, item.task_id, item.token) for item in items]
        if any(held is not None and self._settling.needs_check(held) for held in found):
            self._parts.spawn(self._settle_checked(session, items, answer))
        else:
            self._settle(session, items, answer)

    def _settle(self, session: Session | None, items: Sequence[SettleItem], answer: Answer) -> None:
        """Each item for itself; answered when all are done."""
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
                answer(Settled(bytes(codes)) if failure is None else outward(failure))

        for position, item in enumerate(items):
            held = self._parts.sessions.find(session, item.task_id, item.token)
            before = self._parts.sessions.held.get(item.task_id)
            if held is not None:
                self._settling.settle(held, item, partial(done, position))
            elif before is not None and before.settling and before.token == item.token:
                self._parts.spawn(self._settle_again(before, session, item, partial(done, position)))
            elif item.token:
                done(position, self._settling.was_told(item))
            else:
                self._by_name.settle(item, partial(done, position))
        if not items:
            answer(Settled(b""))

    async def _settle_again(self, held: Held, session: Session | None, item: SettleItem, done: Ended) -> None:
        """An end of this run is being written: this one counts if that comes to nothing."""
        await self._settling.over(held)
        ok = Settled(bytes([SETTLED_OK]))
        self._settle_sure(session, (item,), lambda end: done(end if isinstance(end, TqError) else end == ok))

    async def _settle_checked(
        self, session: Session | None, items: Sequence[SettleItem], answer: Answer
    ) -> None:
        """Ask Redis who holds these jobs; what somebody else has is not this worker's any more."""
        parts = self._parts
        held = [parts.sessions.find(session, item.task_id, item.token) for item in items]
        mine = [each for each in held if each is not None and each.member]
        try:
            leases = await parts.redis.lease_of([each.job.job_id for each in mine])
        except StoreAway:
            leases = [Lease(each.job.job_id, each.token, 0, "") for each in mine]  # PostgreSQL decides alone
        for each, lease in zip(mine, leases, strict=True):
            if (lease is None or lease.token != each.token) and not each.settling:
                parts.sessions.drop(each)
        self._settle(session, items, answer)

    def extend(self, peer: Peer, request: Extend, answer: Answer) -> None:
        session = self._session_of(peer, answer)
        if session is None:
            return
        now_ms = self._parts.clock.now_ms()
        codes, extended = bytearray(), list[Held]()
        for job_id, token, ms in request.items:
            held = self._parts.sessions.find(session, job_id, token)
            codes.append(SETTLED_LEASE_LOST if held is None else SETTLED_OK)
            if held is not None:
                self._parts.sessions.extend(held, now_ms + ms)
                extended.append(held)
        self._parts.spawn(self.hold(extended))
        answer(Settled(bytes(codes)))

    async def hold(self, extended: Sequence[Held]) -> None:
        """Tell Redis of these leases. Away, it is told when it is back."""
        broker = self._parts.redis.broker
        try:
            await self._parts.redis.hold(
                (Lease(held.job.job_id, held.token, held.deadline_ms, broker), held.member)
                for held in extended
                if held.member and not held.settling
            )
        except StoreAway:
            return

    def end_overdue(self) -> None:
        """Runs that took longer than their lease failed."""
        for held in self._parts.sessions.overdue(self._parts.clock.now_ms()):
            self._end(held, Cause.TIMEOUT, f"ran longer than {LEASE_MS // 60_000} minutes")
            self._parts.sessions.abort(held, "its time is over")

    async def let_go(self) -> None:
        """Forget runs that others have ended: at another broker, or at a StackDuck server, which knows of no leases. Raises
        StoreAway."""
        parts = self._parts
        # Most runs are over before anybody would ask.
        since_ms = parts.clock.now_ms() - parts.pace.sweep_ms
        held = [
            each
            for each in parts.sessions.held.values()
            if each.member and not each.settling and each.started_ms < since_ms
        ]
        for start in range(0, len(held), PAGE):
            page = held[start : start + PAGE]
            leases = await parts.redis.lease_of([each.job.job_id for each in page])
            over = await parts.rows.over([(each.job.job_id, each.job.retries) for each in page])
            ended = [each for each in page if each.job.job_id in over]
            gone = await parts.redis.let_go([(each.job.job_id, each.token, each.member) for each in ended])
            for each, is_gone in zip(ended, gone, strict=True):
                if is_gone and not each.settling and parts.sessions.held.get(each.job.job_id) is each:
                    parts.sessions.lose(each, "it was ended elsewhere")
            # Somebody has emptied Redis, and nobody noticed.
            await hold_again(parts, [each for each, lease in zip(page, leases, strict=True) if lease is None])

    def _end(self, held: Held, cause: int, error: str) -> None:
        """End a run that its worker does not end. When neither store is there, the sweep will."""

        def done(result: bool | TqError) -> None:
            if isinstance(result, TqError):
                self._parts.sessions.drop(held)
                _log.warning("job_left", "a job is left to the sweep", task_id=to_text(held.job.job_id))

        self._settling.settle(held, SettleItem(held.job.job_id, held.token, cause, b"", error), done)

    def _session_of(self, peer: Peer, answer: Answer) -> Session | None:
        session = self._parts.sessions.get(self._parts.roster.session_of(peer))
        if session is None:
            answer(not_registered_error())
        return session


def _not_held(session: Session, listed: Mapping[bytes, int]) -> list[tuple[bytes, int]]:
    """Of these jobs with their tokens."""
    return [
        (job_id, token)
        for job_id, token in listed.items()
        if (held := session.held.get(job_id)) is None or held.token != token
    ]


def _unheard(session: Session, listed: Mapping[bytes, int]) -> list[Held]:
    """What is its worker's here, and was not listed by it."""
    return [
        held
        for job_id, held in session.held.items()
        if listed.get(job_id) != held.token and not held.settling
    ]
