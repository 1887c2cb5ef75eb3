"""This broker's worker sessions, with their leases and capacity. No I/O."""

import heapq
from asyncio import Event, TimerHandle
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.machine.sessions import process_key
from tq.broker.sessions.registry import WorkerRegistry
from tq.broker.stackduck.model.names import job_type_of
from tq.broker.stackduck.model.stored import StoredJob
from tq.broker.stackduck.model.tasks import QUEUES, delivery_of
from tq.broker.stackduck.stores.assignments import Assignments
from tq.messages import Abort, Claimed, Deliver, Delivery, Register
from tq.model.limits import HEARTBEAT_MS_MAX


class LeasedJob:
    """A job leased to a worker.

    member: its entry in the running set; empty if Redis does not know that it is running.
    lost: the number of workers that it has lost.
    over: set when a settle in flight completes; created on demand.
    """

    __slots__ = ("deadline_ms", "job", "lost", "member", "over", "session", "settling", "started_ms", "token")

    def __init__(
        self,
        job: StoredJob,
        token: int,
        *,
        member: bytes,
        session: Session,
        now_ms: int,
        deadline_ms: int,
        lost: int,
    ) -> None:
        self.job = job
        self.token = token
        self.member = member
        self.session = session
        self.started_ms = now_ms
        self.deadline_ms = deadline_ms
        self.lost = lost
        self.settling = False
        self.over: Event | None = None


class OpenClaim(NamedTuple):
    """A pending Claim. `timer` is None if it does not wait."""

    on_reply: ReplyCallback
    limit: int
    timer: TimerHandle | None


@runtime_checkable
class ProxyPeer(Protocol):
    """A peer that passes its jobs on to workers. It calls `on_sent` with each job's id and worker."""

    on_sent: Callable[[bytes, str], None]


class Session:
    """One worker's session. `is_proxy` is true if its peer is a `ProxyPeer`."""

    def __init__(self, registration: Register) -> None:
        self.session_id = registration.session_id
        self.held: dict[bytes, LeasedJob] = {}
        self.claim: OpenClaim | None = None
        self.is_proxy = False
        self.update(registration)

    def update(self, registration: Register) -> None:
        """Apply a first or repeated Register."""
        self.registration = registration
        self.process = process_key(
            self.session_id, registration.worker_id, registration.host, registration.pid
        )
        self.capacity = registration.capacity
        self.is_drained = False
        serves = any(queue in QUEUES for queue in registration.queues)
        self.job_types = tuple(map(job_type_of, registration.task_types)) if serves else ()

    @property
    def can_move(self) -> bool:
        """Whether the worker can resume on another broker. StackDuck consumers have no session and cannot."""
        return self.registration.heartbeat_ms < HEARTBEAT_MS_MAX

    @property
    def free_slots(self) -> int:
        """The number of jobs that it can accept now."""
        if self.claim is not None:
            return self.claim.limit
        return max(self.capacity - len(self.held), 0)


class Sessions:
    def __init__(self, registry: WorkerRegistry, assignments: Assignments) -> None:
        self._assignments = assignments
        self._registry = registry
        self._open: dict[bytes, Session] = {}
        self._held: dict[bytes, LeasedJob] = {}
        self._deadlines: list[tuple[int, bytes, int]] = []

    def __iter__(self) -> Iterator[Session]:
        return iter(self._open.values())

    def __len__(self) -> int:
        return len(self._open)

    @property
    def held(self) -> dict[bytes, LeasedJob]:
        """Leases by job id. Do not modify."""
        return self._held

    def get(self, session_id: bytes | None) -> Session | None:
        return self._open.get(session_id) if session_id else None

    def open(self, registration: Register, peer: Peer) -> Session:
        """Open or resume a session."""
        session = self._open.get(registration.session_id)
        if session is None:
            session = self._open[registration.session_id] = Session(registration)
        else:
            # The claim belongs to the previous connection.
            self.end_claim(session)
            session.update(registration)
        if isinstance(peer, ProxyPeer):
            session.is_proxy = True
            peer.on_sent = self._assign
        return session

    def close(self, session: Session) -> list[LeasedJob]:
        """Close a session and return its leases."""
        self.end_claim(session)
        self._open.pop(session.session_id, None)
        return list(session.held.values())

    # ------------------------------------------------------------ capacity

    def with_capacity(self) -> dict[tuple[str, ...], list[Session]]:
        """Group the connected sessions that have free slots by their job types."""
        found: dict[tuple[str, ...], list[Session]] = {}
        for session in self.present(self._open.values()):
            if session.job_types and session.free_slots:
                found.setdefault(session.job_types, []).append(session)
        return found

    def present(self, group: Iterable[Session]) -> list[Session]:
        """Filter to open, connected sessions."""
        return [
            session
            for session in group
            if self._open.get(session.session_id) is session
            and self._registry.is_connected(session.session_id)
        ]

    def begin_claim(self, session: Session, claim: OpenClaim) -> None:
        self.end_claim(session)
        session.claim = claim

    def end_claim(self, session: Session, *tasks: Delivery) -> bool:
        """Reply to the pending claim, and return whether there was one."""
        claim, session.claim = session.claim, None
        if claim is None:
            return False
        if claim.timer is not None:
            claim.timer.cancel()
        claim.on_reply(Claimed(tasks))
        return True

    # ------------------------------------------------------------ leases

    def add(self, held: LeasedJob) -> None:
        job_id = held.job.job_id
        before = self._held.get(job_id)
        if before is not None and not before.settling:
            self.lose(before, "it was ended elsewhere, and runs again")
        self._held[job_id] = held
        held.session.held[job_id] = held
        heapq.heappush(self._deadlines, (held.deadline_ms, job_id, held.token))
        if not held.session.is_proxy:
            self._assign(job_id, held.session.registration.worker_id)

    def _assign(self, job_id: bytes, worker_id: str) -> None:
        if (held := self._held.get(job_id)) is not None:
            self._assignments.record(
                job_id, worker_id, attempt=held.job.retries + 1, assigned_ms=held.started_ms, token=held.token
            )

    def extend(self, held: LeasedJob, deadline_ms: int) -> None:
        held.deadline_ms = deadline_ms
        heapq.heappush(self._deadlines, (deadline_ms, held.job.job_id, held.token))

    def extend_all(self, ms: int) -> None:
        """Extend every lease by the length of a broker stall, during which workers could not settle."""
        for held in self._held.values():
            held.deadline_ms += ms
        self._deadlines = [(held.deadline_ms, job_id, held.token) for job_id, held in self._held.items()]
        heapq.heapify(self._deadlines)

    def drop(self, held: LeasedJob) -> None:
        job_id = held.job.job_id
        if self._held.get(job_id) is held:
            del self._held[job_id]
        if held.session.held.get(job_id) is held:
            del held.session.held[job_id]

    def find(self, session: Session | None, job_id: bytes, token: int) -> LeasedJob | None:
        """Return the session's lease with this token, unless it is settling. Token 0 matches any lease."""
        held = self._held.get(job_id)
        if held is None or held.settling or (token and (held.token != token or held.session is not session)):
            return None
        return held

    def overdue(self, now_ms: int) -> list[LeasedJob]:
        """Return expired leases, each only once."""
        found = []
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            _, job_id, token = heapq.heappop(self._deadlines)
            held = self._held.get(job_id)
            if held is not None and held.token == token and held.deadline_ms <= now_ms and not held.settling:
                found.append(held)
        return found

    # ------------------------------------------------------------ delivery

    def deliver(self, session: Session, given: list[LeasedJob]) -> None:
        """Deliver jobs as the reply to a claim, or as a push."""
        tasks = tuple(
            delivery_of(held.job, token=held.token, timeout_ms=held.deadline_ms - held.started_ms)
            for held in given
        )
        if not self.end_claim(session, *tasks):
            self._registry.push(session.session_id, Deliver(tasks))

    def lose(self, held: LeasedJob, reason: str) -> None:
        """Drop and abort an attempt that was ended elsewhere."""
        self.drop(held)
        self.abort(held, reason)

    def abort(self, held: LeasedJob, reason: str) -> None:
        """Push Abort. Start the settle first: some workers immediately settle aborted jobs as cancelled."""
        item = (held.job.job_id, held.token, reason)
        self._registry.push(held.session.session_id, Abort((item,)))


def round_robin(sessions: list[Session], count: int, free_slots: Callable[[Session], int]) -> list[Session]:
    """Assign up to `count` jobs round-robin, and return the session for each."""
    turns: list[Session] = []
    left = {session.session_id: free_slots(session) for session in sessions}
    while len(turns) < count:
        before = len(turns)
        for session in sessions:
            if len(turns) < count and left[session.session_id] > 0:
                left[session.session_id] -= 1
                turns.append(session)
        if len(turns) == before:
            break
    return turns
