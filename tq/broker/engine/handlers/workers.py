"""Handles worker requests and closes the sessions of lost workers.

Requests act on the connection's session, except for Register, DrainWorker and a settle by id. A connection
without an open session gets LeaseLost and must register again.
"""

from asyncio import AbstractEventLoop
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import batched, starmap
from operator import attrgetter

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer, ignore_reply
from tq.broker.engine.component import Component
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.reporting.publisher import (
    CAPACITY,
    DISCONNECTED,
    DRAINING,
    GONE,
    HELD,
    LOST,
    REGISTERED,
    RETURNED,
    EventPublisher,
)
from tq.broker.engine.workflows.holds import Holds
from tq.broker.machine.commands import (
    ChangeCapacity,
    ClaimTasks,
    CloseSession,
    DrainSessions,
    ExtendLeases,
    OpenSession,
    ReleaseLeases,
    SetQueueWeights,
    SettleTasks,
    UpdatePrefetch,
)
from tq.broker.machine.effects import ApplyResult, NotifyHeld
from tq.broker.machine.groups import LINKS_MAX, has_many_unlinked
from tq.broker.machine.outliers.tracking import describe_hold
from tq.broker.machine.parking import PARKED_WEIGHT
from tq.broker.machine.sessions import process_key
from tq.broker.machine.state import MachineState
from tq.broker.sessions.registry import WorkerRegistry, not_registered_error, stepped_down_error
from tq.broker.sessions.waiters import Waiters
from tq.errors import BrokerUnavailable, TqError
from tq.messages import (
    SETTLED_LEASE_LOST,
    Abort,
    Claim,
    Claimed,
    Deregister,
    Done,
    Drained,
    DrainWorker,
    Extend,
    Heartbeat,
    Held,
    Prefetch,
    Register,
    Registered,
    Reply,
    SetCapacity,
    Settle,
    Settled,
    SettleItem,
)
from tq.model.task import BLOCKED, OTHER_TYPES, PENDING, Cause

RELEASE_TASKS_MAX = 1_000
"""The most leases that one entry releases. A larger session is closed over several entries."""
PART_ITEMS_MAX = 1_000
"""The most items of a settle or extension in one entry. The items are independent."""
_park_reason = attrgetter("park_reason")
_cause = attrgetter("cause")
_SNOOZED = Cause.SNOOZED
_WORKER_LOSSES = frozenset({Cause.CRASH, Cause.LEASE_LOST, Cause.RELEASED})
_FAILURES = frozenset({Cause.ERROR, Cause.TIMEOUT, Cause.CRASH, Cause.LEASE_LOST, Cause.FATAL})


class WorkerHandlers(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        proposer: Proposer,
        registry: WorkerRegistry,
        dispatcher: TaskDispatcher,
        publisher: EventPublisher,
        waiters: Waiters,
        state: MachineState,
        *,
        is_leader: Callable[[], bool],
        grace_ms: int,
        settle_by_id_queue: str,
        holds: Holds | None = None,
    ) -> None:
        """Create the handlers.

        `is_leader` says whether this node leads, since only the leader tracks workers.
        """
        self._holds = holds
        self._loop = loop
        self._proposer = proposer
        self._registry = registry
        self._dispatcher = dispatcher
        self._publisher = publisher
        self._waiters = waiters
        self._state = state
        self._is_leader = is_leader
        self._grace_ms = grace_ms
        self._settle_by_id_queue = settle_by_id_queue
        # Registrations in flight per session. They override an earlier decision to suspend or close it.
        self._registering: Counter[bytes] = Counter()
        # Registrations in flight per connected peer.
        self._arriving: Counter[Peer] = Counter()

    def handlers(self) -> HandlerTable:
        return {
            Register: self.register,
            Heartbeat: self.heartbeat,
            SetCapacity: self.set_capacity,
            Prefetch: self.prefetch,
            Claim: self.claim,
            Settle: self.settle,
            Extend: self.extend,
            Deregister: self.deregister,
            DrainWorker: self.drain,
        }

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects:
            if isinstance(effect, NotifyHeld):
                is_held = effect.session_id in self._state.outliers.held
                self._publisher.publish_worker_update(effect.session_id, HELD if is_held else RETURNED)
                self._tell_hold(effect.session_id)

    def _tell_hold(self, session_id: bytes) -> None:
        task_types, error = describe_hold(self._state, session_id, is_proven=False)
        reason = f"it keeps failing {', '.join(task_types)}: {error}" if task_types else ""
        self._registry.push(session_id, Held(reason))

    def register(self, peer: Peer, request: Register, on_reply: ReplyCallback) -> None:
        self._registering[request.session_id] += 1
        self._arriving[peer] += 1
        # An open claim may belong to the old connection; new leases must go to this one.
        self._dispatcher.end_claim(request.session_id)

        def registered(reply: Reply | TqError) -> None:
            _decrement(self._registering, request.session_id)
            is_gone = peer not in self._arriving
            _decrement(self._arriving, peer)
            if isinstance(reply, Registered) and not self._is_leader():
                # The new leader committed the registration, so the worker must connect there.
                reply = stepped_down_error()
            if isinstance(reply, Registered):
                self._registry.attach(
                    request.session_id,
                    peer,
                    request.heartbeat_ms,
                    reports_stacks=request.reports_stacks,
                    reports_profiles=request.reports_profiles,
                    loads_results=request.loads_results,
                    process=process_key(request.session_id, request.worker_id, request.host, request.pid),
                    batch_size=request.batch_size,
                )
                self._publisher.publish_worker_update(request.session_id, REGISTERED)
                reply = reply._replace(grace_ms=self._grace_ms, limits_types=True)
                if is_gone:
                    self.disconnected(peer)
            on_reply(reply)
            if request.session_id in self._state.outliers.held:
                self._tell_hold(request.session_id)

        is_new = request.session_id not in self._state.sessions
        self._open_session(request, _open_session_command(request), is_new, registered)

    def _open_session(
        self,
        request: Register,
        command: OpenSession,
        is_new: bool,
        registered: ReplyCallback,
        reply: Reply | TqError | None = None,
    ) -> None:
        """Propose the command that opens a worker's session.

        If it is opened in parts, `reply` is that to the previous part.

        A closure that called itself would form a cycle, and keep the worker's connection.
        """
        if isinstance(reply, TqError):
            registered(reply)
        elif self._registering[request.session_id] > 1 and reply is not None:
            # A later registration, on a newer connection, must not be overridden.
            registered(BrokerUnavailable("the session registered again"))
        elif is_new and has_many_unlinked(self._state, command.queues, command.task_types):
            # Each such command links some more queue types, so no entry has to link them all.
            go_on = partial(self._open_session, request, command, is_new, registered)
            self._proposer.add(command._replace(capacity=0, holds=()), go_on, tasks=LINKS_MAX)
        else:
            # Checking a lease or a queue costs about a tenth as much as a submit.
            tasks = 1 + (len(command.holds) + len(command.queues)) // 10
            self._proposer.add(command, registered, tasks=tasks)
            if request.queue_weights:
                self._proposer.add(SetQueueWeights(request.session_id, request.queue_weights), ignore_reply)

    def heartbeat(self, peer: Peer, request: Heartbeat, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is not None:
            session = self._state.sessions.get(session_id)
            self._registry.record_heartbeat(session_id, request, session.held if session is not None else {})
            on_reply(Done())

    def settle(self, peer: Peer, request: Settle, on_reply: ReplyCallback) -> None:
        if request.is_by_id:
            self._settle_by_id(request.items[0], on_reply)
            return
        session_id = self._session_of(peer, on_reply)
        if session_id is not None:
            may_linger = not (self._is_urgent(session_id) or self._ends_durable_run(request.items))
            is_costly = self._may_park(session_id, request.items) or self._has_many_durable(request.items)
            weight = PARKED_WEIGHT if is_costly else 1
            whole = self._registry.with_progress(session_id, request.items)
            holds = self._holds
            # A dead worker's lease keeper reports its losses.
            if holds is not None and not _WORKER_LOSSES.isdisjoint(map(_cause, whole)):
                whole = tuple(
                    (item.cause in _WORKER_LOSSES and holds.suspension(*item[:2])) or item for item in whole
                )
            for items, on_part in _split(whole, on_reply, PART_ITEMS_MAX // weight):
                command = SettleTasks(session_id, items)
                if request.abandoned:
                    leases = {item[:2] for item in items}.intersection(request.abandoned)
                    command = SettleTasks(session_id, items, tuple(sorted(leases)))
                size = sum(
                    [len(item.result or item.exception) + len(item.error) + len(item.logs) for item in items]
                )
                size += sum([len(item.progress[1]) for item in items if item.progress])
                self._proposer.add(
                    command, on_part, tasks=weight * len(whole), size=size, may_linger=may_linger
                )
            if holds is not None:
                holds.on_settle(whole)

    def _ends_durable_run(self, items: tuple[SettleItem, ...]) -> bool:
        """Whether one of these results ends a durable task's run.

        Its next run cannot start before this settle.
        """
        tasks = [self._state.live_tasks.get(item.task_id) for item in items if item.cause == _SNOOZED]
        return any(task and task.extras and task.extras.is_owner for task in tasks)

    def _may_park(self, session_id: bytes, items: tuple[SettleItem, ...]) -> bool:
        session = self._state.sessions.get(session_id)
        if session is not None and session.parking_types and any(item.cause in _FAILURES for item in items):
            return True
        return any(map(_park_reason, items))

    def _has_many_durable(self, items: tuple[SettleItem, ...]) -> bool:
        """Whether these results end many durable runs.

        Ending a durable task's run costs about as much as parking it, and a rollback ends many at once.
        """
        fitting = PART_ITEMS_MAX // PARKED_WEIGHT
        if len(items) <= fitting:
            return False
        tasks = [self._state.live_tasks.get(item.task_id) for item in items]
        return sum(task.extras.is_owner for task in tasks if task and task.extras) > fitting

    def _settle_by_id(self, item: SettleItem, on_reply: ReplyCallback) -> None:
        """Settle without a token, on behalf of the session that holds the lease.

        Allowed only in the configured queue and for claim-only sessions (capacity 0).
        """
        task = self._state.live_tasks.get(item.task_id)
        lease = None
        if task is not None and task.policy.queue_type.queue == self._settle_by_id_queue:
            lease = task.lease
        if lease is None or self._state.sessions[lease.session_id].capacity:
            on_reply(Settled(bytes([SETTLED_LEASE_LOST])))
            return

        def settled(reply: Reply | TqError) -> None:
            if isinstance(reply, Settled):
                self._registry.push(
                    lease.session_id, Abort(((item.task_id, lease.token, "ended by its id"),))
                )
            on_reply(reply)

        command = SettleTasks(lease.session_id, (item._replace(token=lease.token),))
        self._proposer.add(command, settled, size=len(item.result) + len(item.error))

    def _is_urgent(self, session_id: bytes) -> bool:
        """Whether delaying a settle could hold up a pending task, a dependent or a waiting client.

        Any of the session's tasks counts, because a worker sends its next results only after the reply.
        """
        totals = self._state.totals
        if totals[PENDING] or totals[BLOCKED]:
            return True
        session = self._state.sessions.get(session_id)
        return session is None or self._waiters.is_any_awaited(session.held.keys())

    def extend(self, peer: Peer, request: Extend, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is not None:
            for items, on_part in _split(request.items, on_reply, PART_ITEMS_MAX):
                self._proposer.add(ExtendLeases(session_id, items), on_part, tasks=len(request.items) or 1)

    def set_capacity(self, peer: Peer, request: SetCapacity, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is None:
            return

        def changed(reply: Reply | TqError) -> None:
            if not isinstance(reply, TqError):
                self._publisher.publish_worker_update(session_id, CAPACITY if request.capacity else DRAINING)
            on_reply(reply)

        self._proposer.add(ChangeCapacity(session_id, *request), changed)

    def prefetch(self, peer: Peer, request: Prefetch, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is not None:
            touched = len(request.started) + len(request.returned) + len(request.waiting)
            command, may_linger = UpdatePrefetch(session_id, *request), not self._state.totals[PENDING]
            self._proposer.add(command, on_reply, tasks=touched or 1, may_linger=may_linger and not touched)

    def drain(self, peer: Peer, request: DrainWorker, on_reply: ReplyCallback) -> None:
        def drained(reply: Reply | TqError) -> None:
            if isinstance(reply, Drained):
                for session_id in reply.session_ids:
                    self._publisher.publish_worker_update(session_id, DRAINING)
            on_reply(reply)

        self._proposer.add(DrainSessions(request.worker), drained)

    def claim(self, peer: Peer, request: Claim, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is None:
            return
        unsent = self._dispatcher.take_unsent(peer, request.limit)
        if unsent:
            # Send earlier leases first, to preserve their order.
            on_reply(Claimed(tuple(unsent)))
            return
        self._dispatcher.open_claim(session_id, on_reply, request.wait_ms)

        def credited(reply: Reply | TqError) -> None:
            # This entry's leases are dispatched after its replies, so defer the empty reply.
            if isinstance(reply, TqError) or not request.wait_ms:
                self._loop.call_soon(self._dispatcher.end_own_claim, session_id, on_reply)

        self._proposer.add(ClaimTasks(session_id, request.limit), credited)

    def deregister(self, peer: Peer, request: Deregister, on_reply: ReplyCallback) -> None:
        session_id = self._session_of(peer, on_reply)
        if session_id is not None:
            self._dispatcher.end_claim(session_id)
            self._publisher.publish_worker_update(session_id, GONE)
            self._close(session_id, Cause.RELEASED, on_reply)

    def sweep(self) -> None:
        """Close the sessions of timed-out workers."""
        # A registration with an unknown outcome may have committed since the last call.
        self.start_grace_periods()
        for session_id in self._registry.take_lost():
            self._close_lost(session_id)

    def start_grace_periods(self) -> None:
        """Start the grace period of every session that the registry does not know."""
        for session_id in self._registry.find_unknown(self._state.sessions.keys()):
            self._registry.expect(session_id)
            self._suspend(session_id)

    def _close_lost(self, session_id: bytes) -> None:
        """Close a lost worker's session, unless it is registering again."""
        if session_id in self._registering:
            self._registry.cancel_close(session_id)
            return
        self._publisher.publish_worker_update(session_id, LOST)
        self._close(session_id, self._cause_of_loss(session_id), ignore_reply)

    def _cause_of_loss(self, session_id: bytes) -> Cause:
        """Decide whether closing the session counts against its tasks' crash limit.

        It does not for a session that was inherited from a failed leader and has not connected since,
        because `start_grace_periods` has set its capacity to 0. A client that only claims (StackDuck's)
        cannot resume, and a worker that is lost together with the leader has probably lost its host.
        """
        presence, session = self._registry.presence(session_id), self._state.sessions.get(session_id)
        has_come = presence is not None and presence.has_connected
        return Cause.RELEASED if session and not session.capacity and not has_come else Cause.LEASE_LOST

    def disconnected(self, peer: Peer) -> None:
        """Start the grace period of the peer's session, now or when its pending registration commits."""
        self._arriving.pop(peer, None)
        session_id = self._registry.session_of(peer)
        self._registry.release(peer)
        if session_id is not None:
            self._publisher.publish_worker_update(session_id, DISCONNECTED)
            self._dispatcher.end_claim(session_id)
            self._suspend(session_id)

    def _suspend(self, session_id: bytes) -> None:
        """Set a disconnected worker's capacity to 0, so that new tasks do not wait out its grace period.

        Registering restores the capacity. If a registration is in flight, this command would apply after it
        and leave the worker without slots, so it is skipped.
        """
        if session_id not in self._registering:
            self._proposer.add(ChangeCapacity(session_id, 0, is_away=True), ignore_reply)

    def _close(self, session_id: bytes, cause: Cause, on_reply: ReplyCallback) -> None:
        def closed(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                self._registry.cancel_close(session_id)
            else:
                self._registry.remove(session_id)
            on_reply(reply)

        def released(reply: Reply | TqError) -> None:
            if isinstance(reply, TqError):
                closed(reply)
            elif session_id in self._registering or self._registry.presence(session_id) is not presence:
                # The worker is back, and keeps the leases that are left.
                self._registry.cancel_close(session_id)
                on_reply(reply)
            else:
                self._close(session_id, cause, on_reply)

        presence, session = self._registry.presence(session_id), self._state.sessions.get(session_id)
        held = {} if session is None else session.held
        leases = len(held)
        suspensions = starmap(self._holds.suspension, held.items()) if self._holds is not None else ()
        for waiting in batched(filter(None, suspensions), PART_ITEMS_MAX, strict=False):
            self._proposer.add(SettleTasks(session_id, waiting), ignore_reply, tasks=len(waiting))
        if leases > RELEASE_TASKS_MAX:
            command = ReleaseLeases(session_id, int(cause), RELEASE_TASKS_MAX)
            self._proposer.add(command, released, tasks=2 * RELEASE_TASKS_MAX)
        else:
            # Requeueing a task costs about as much as submitting two.
            self._proposer.add(CloseSession(session_id, int(cause)), closed, tasks=2 * leases or 1)

    def _session_of(self, peer: Peer, on_reply: ReplyCallback) -> bytes | None:
        session_id = self._registry.session_of(peer)
        if session_id is None:
            on_reply(not_registered_error())
        return session_id


def _open_session_command(request: Register) -> OpenSession:
    parking_types = frozenset(request.parking_types)
    listed_types = request.task_types if OTHER_TYPES in parking_types else ()
    return OpenSession(
        request.session_id,
        request.worker_id,
        request.queues,
        () if request.any_type else request.task_types,
        request.capacity,
        request.holds,
        request.host,
        request.pid,
        request.version,
        request.runs_batches,
        request.release,
        request.code,
        request.is_draining,
        request.parking_types,
        tuple([name for name in listed_types if name not in parking_types]),
        request.parks_on_deploys,
        request.deploy_exceptions,
        request.queue_order,
    )


def _split[Item](
    items: tuple[Item, ...], on_reply: ReplyCallback, items_max: int
) -> list[tuple[tuple[Item, ...], ReplyCallback]]:
    """Split a large request's items into parts, each with its callback.

    `on_reply` gets all their codes, or the first error.

    Propose each with the task count of the whole, so that the parts do not share an entry.
    """
    if len(items) <= items_max:
        return [(items, on_reply)]
    starts = range(0, len(items), items_max)
    replies: list[Reply | TqError] = []

    def on_part(reply: Reply | TqError) -> None:
        replies.append(reply)
        if len(replies) == len(starts):
            error = next((each for each in replies if isinstance(each, TqError)), None)
            parts = [each for each in replies if isinstance(each, Settled)]
            parked = tuple([task_id for each in parts for task_id in each.parked_for_signals])
            codes = b"".join(each.codes for each in parts)
            on_reply(error or Settled(codes, parked_for_signals=parked))

    return [(items[start : start + items_max], on_part) for start in starts]


def _decrement[Key](counter: Counter[Key], key: Key) -> None:
    """Decrement a count and drop it at zero. Counter's `-=` would scan every key."""
    if counter[key] > 1:
        counter[key] -= 1
    else:
        del counter[key]
