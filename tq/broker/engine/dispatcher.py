"""Turns the machine's effects into pushes and claim replies. Leader only.

The payloads leased in one entry can total gigabytes, so they are sent in chunks as the worker reads and the
output budget allows. The list of unsent tasks is not persisted: a worker that reconnects gets any leases it
does not list again.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Sequence
from itertools import chain

from tq.broker.backend import Peer, ReplyCallback, is_behind, namespace_of
from tq.broker.engine.commit.write_buffer import WriteBuffer
from tq.broker.engine.component import Component
from tq.broker.engine.workflows.inputs import delivered_payload
from tq.broker.machine.commands import ClaimTasks, Command, ExtendLeases, SettleTasks, UpdatePrefetch
from tq.broker.machine.effects import ApplyResult, DeliverTasks, NotifyDrain, RevokeLease
from tq.broker.machine.flow.debounce import as_sent
from tq.broker.machine.flow.keys import Key
from tq.broker.machine.handlers.prefetch import is_near_crash_limit
from tq.broker.machine.records import ISOLATED, PREFETCHED, Lease, LiveTask, TaskExtras
from tq.broker.machine.workflows.handled_failures import may_be_handled
from tq.broker.machine.workflows.rows import Durable, WorkflowRows
from tq.broker.output.budget import output_of
from tq.broker.sessions.registry import WorkerRegistry
from tq.clock import Clock
from tq.messages import Abort, Claimed, Deliver, Delivery, Drain, Recall, SettleItem
from tq.model.limits import PREFETCH_WAIT_MS_MAX
from tq.model.task import LEASE_SLACK_MS, Cause, Limit, lease_ms
from tq.workflows.results import find_reference

CHUNK_BYTES = 2 * 1024 * 1024
"""The payload bytes after which a push to a worker is full. That takes a few milliseconds on the loop."""
READ_MAX = 16
"""The most payloads in one read of the store. More is no faster, and each can be 10 MiB."""
POLL_S, POLL_S_MAX = 0.005, 0.1
"""Exponential backoff for checking whether a slow worker has caught up."""
BUDGET_POLL_S_MAX = 0.02
"""The longest pause between checks of the output budget, which many workers may be waiting for."""
ISOLATION_S = 0.1
"""How long a worker gets no other task after one that may have crashed a worker before.

If it dies meanwhile, that task is to blame.
"""
LAST_ISOLATION_S = 1.0
"""How long a worker gets no other task after one that a further crash would dead-letter.

A dying process can be slow to disconnect.
"""
RENEW_MS = LEASE_SLACK_MS // 2
"""The age from which a lease is renewed before its task is sent.

While sending is blocked, it is renewed at half-life.
"""
CANNOT_LOAD = (
    "its input is too large for one message, and this worker cannot read it in pages;"
    " run the task on an up-to-date Python or Node worker"
)
_CONCURRENCY, _RATE, _FAIR_BY, _DEBOUNCE, _UNIQUE, _BREAKER = map(int, Limit)
"""The bits of the limits, as plain integers, because flag arithmetic is slow."""


class TaskDispatcher(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        buffer: WriteBuffer,
        registry: WorkerRegistry,
        clock: Clock,
        *,
        propose: Callable[[Command], None],
        may_hold_back: Callable[[Sequence[LiveTask]], bool] = lambda tasks: False,
        spans_deploy: Callable[[LiveTask, Lease, Durable], bool] = lambda task, lease, owner: False,
    ) -> None:
        """Create the dispatcher.

        propose: adds a command to the next entry and ignores its reply.
        may_hold_back, spans_deploy: they give the fields of `Deliver` and `Delivery` with these names.
        """
        self._spans_deploy = spans_deploy
        self._may_hold_back = may_hold_back
        self._loop = loop
        self._buffer = buffer
        self._workflows = WorkflowRows(buffer.kv_row)
        self._registry = registry
        self._clock = clock
        self._propose = propose
        self._claims: dict[bytes, tuple[ReplyCallback, TimerHandle | None]] = {}
        # Leased but unsent tasks per peer, in order, by (task id, token). A peer has an entry exactly while
        # `_send_next` is scheduled for it.
        self._unsent: dict[Peer, dict[tuple[bytes, int], LiveTask]] = {}
        self._read_count = READ_MAX
        self._is_stopped = False

    def on_effects(self, outcome: ApplyResult) -> None:
        aborts: dict[bytes, list[tuple[bytes, int, str]]] = {}
        for effect in outcome.effects:
            if isinstance(effect, DeliverTasks):
                self._deliver(effect)
            elif isinstance(effect, RevokeLease):
                if not (self._unsent and self._settle_unsent(effect)):
                    item = (effect.task_id, effect.token, effect.reason)
                    aborts.setdefault(effect.session_id, []).append(item)
            elif isinstance(effect, NotifyDrain):
                self._registry.push(effect.session_id, Drain("drain requested by an operator"))
        for session_id, items in aborts.items():
            self._registry.push(session_id, Abort(tuple(items)))

    def recall(self, session_id: bytes, leases: Sequence[tuple[bytes, int]]) -> None:
        """Take back the unsent ones of these tasks, and ask the worker for any that it has not started."""
        peer = self._registry.peer_of(session_id)
        unsent = {} if peer is None else self._unsent.get(peer, {})
        if returned := tuple([lease for lease in leases if unsent.pop(lease, None) is not None]):
            self._propose(UpdatePrefetch(session_id, None, returned=returned))
        self._registry.push(session_id, Recall(tuple(leases)))

    def open_claim(self, session_id: bytes, on_reply: ReplyCallback, wait_ms: int) -> None:
        """Reply with the session's next leases, or empty after wait_ms. An earlier claim gets an empty reply.

        Call before the claim's command is applied, so that leases from the same entry find it.
        """
        self.end_claim(session_id)
        timer = self._loop.call_later(wait_ms / 1000, self.end_claim, session_id) if wait_ms else None
        self._claims[session_id] = (on_reply, timer)

    def take_unsent(self, peer: Peer, limit: int) -> list[Delivery]:
        """Take one chunk of at most `limit` unsent tasks, to reply to a claim."""
        unsent, session_id = self._unsent.get(peer), self._registry.session_of(peer)
        if unsent is None or session_id is None or self._is_stopped or not _has_room(peer):
            return []
        tasks = [task for (_, token), task in unsent.items() if _is_held(task, session_id, token)][:limit]
        deliveries = self._take_chunk(peer, tasks)
        if deliveries:
            self._renew(session_id, tasks[: len(deliveries)])
        for delivery in deliveries:
            del unsent[delivery.task_id, delivery.token]
        return deliveries

    def end_claim(self, session_id: bytes, *deliveries: Delivery) -> bool:
        """Answer a session's open claim with the given tasks. Return False if it has no claim."""
        claim = self._claims.pop(session_id, None)
        if claim is None:
            return False
        on_reply, timer = claim
        if timer is not None:
            timer.cancel()
        # Withdraw the unused credit.
        self._propose(ClaimTasks(session_id, 0))
        on_reply(Claimed(deliveries))
        return True

    def end_own_claim(self, session_id: bytes, on_reply: ReplyCallback) -> None:
        """Send an empty reply, unless this claim has been answered or replaced."""
        if session_id in self._claims and self._claims[session_id][0] is on_reply:
            self.end_claim(session_id)

    def end_claims(self) -> None:
        """Send an empty reply to every open claim."""
        for session_id in list(self._claims):
            self.end_claim(session_id)

    def stop(self) -> None:
        """End the claims, and read nothing more: the store is about to be closed."""
        self._is_stopped = True
        self.end_claims()

    def _deliver(self, effect: DeliverTasks) -> None:
        session_id, tasks = effect
        if isolated := _leases_in_mode(tasks, ISOLATED):
            is_last = any(
                task.lease and task.lease.mode == ISOLATED and is_near_crash_limit(task, 1) for task in tasks
            )
            seconds = LAST_ISOLATION_S if is_last else ISOLATION_S
            self._loop.call_later(seconds, self._end_isolation, session_id, tasks, isolated)
        presence = self._registry.presence(session_id)
        peer = None if presence is None else presence.peer
        if presence is not None and not presence.loads_results:
            tasks = tuple([task for task in tasks if not self._park_if_referring(session_id, task)])
        if session_id in self._claims:
            deliveries = self._take_chunk(peer, tasks) if peer is None or _has_room(peer) else []
            self.end_claim(session_id, *deliveries)
            tasks = tasks[len(deliveries) :]
            if not tasks:
                return
        if peer is None or not tasks:
            # The tasks are redelivered when the worker registers again.
            return
        if peer not in self._unsent and not is_behind(peer) and _has_room(peer):
            deliveries = self._take_chunk(peer, tasks)
            peer.push(Deliver(tuple(deliveries), self._may_hold_back(tasks)))
            if len(deliveries) == len(tasks):
                return
            tasks = tasks[len(deliveries) :]
        self._enqueue(peer, tasks)

    def _park_if_referring(self, session_id: bytes, task: LiveTask) -> bool:
        """Park a task whose input is a reference to a large result, if its worker cannot load references."""
        member = None if task.extras is None else task.extras.member
        if member is None or not (member.input_mode and member.input_seq) or task.lease is None:
            return False
        payload = self._buffer.payloads([task.seq])[task.seq]
        found = find_reference(delivered_payload(task.task_id, member, payload, self._buffer.member_result))
        if found is not None:
            item = SettleItem(task.task_id, task.lease.token, Cause.SNOOZED, error=CANNOT_LOAD)
            self._propose(SettleTasks(session_id, (item._replace(park_reason=CANNOT_LOAD),)))
        return found is not None

    def _end_isolation(
        self, session_id: bytes, tasks: Sequence[LiveTask], isolated: tuple[tuple[bytes, int], ...]
    ) -> None:
        """Count isolated tasks as started, unless their worker has since reported that they are still
        waiting.
        """
        waiting = _leases_in_mode(tasks, PREFETCHED)
        self._propose(UpdatePrefetch(session_id, None, tuple(one for one in isolated if one not in waiting)))

    # ------------------------------------------------------------ unsent tasks

    def _enqueue(self, peer: Peer, tasks: Sequence[LiveTask]) -> None:
        unsent = self._unsent.get(peer)
        if unsent is None:
            unsent = self._unsent[peer] = {}
            self._loop.call_soon(self._send_next, peer, self._clock.monotonic_ms())
        for task in tasks:
            assert task.lease is not None, "a running task has a lease"
            unsent[task.task_id, task.lease.token] = task

    def _settle_unsent(self, revoke: RevokeLease) -> bool:
        """Settle a revoked lease that was never sent, since its worker cannot. Return False if sent."""
        peer = self._registry.peer_of(revoke.session_id)
        unsent = self._unsent.get(peer) if peer is not None else None
        if unsent is None or unsent.pop((revoke.task_id, revoke.token), None) is None:
            return False
        item = SettleItem(revoke.task_id, revoke.token, Cause.CANCELLED)
        self._propose(SettleTasks(revoke.session_id, (item,)))
        return True

    def _send_next(self, peer: Peer, renewed_ms: int, poll_s: float = POLL_S) -> None:
        """Push the next chunk of a worker's unsent tasks.

        Runs one loop iteration after a push, when backpressure is visible.

        renewed_ms: the monotonic time at which the oldest unsent lease began or was renewed.
        """
        unsent, session_id = self._unsent[peer], self._registry.session_of(peer)
        # Empty if the peer has disconnected or switched sessions.
        tasks = [task for (_, token), task in unsent.items() if _is_held(task, session_id, token)]
        if session_id is None or not tasks or self._is_stopped:
            del self._unsent[peer]
            return
        now_ms, renew_ms = self._clock.monotonic_ms(), RENEW_MS
        has_to_wait = is_behind(peer) or not _has_room(peer)
        if now_ms - renewed_ms > PREFETCH_WAIT_MS_MAX and (late := _leases_in_mode(tasks, PREFETCHED)):
            # The connection is the bottleneck, so other workers should have these tasks.
            self._propose(UpdatePrefetch(session_id, 0, returned=late))
            for lease in late:
                del unsent[lease]
            self._loop.call_soon(self._send_next, peer, renewed_ms, poll_s)
            return
        if has_to_wait:
            renew_ms = lease_ms(min([task.policy.timeout_ms for task in tasks])) // 2
        if now_ms - renewed_ms >= renew_ms:
            # Time spent unsent must not count as run time. The server disconnects a worker that never reads.
            renewed_ms = now_ms
            self._renew(session_id, tasks)
        if has_to_wait:
            next_poll_s = min(2 * poll_s, POLL_S_MAX if is_behind(peer) else BUDGET_POLL_S_MAX)
            self._loop.call_later(poll_s, self._send_next, peer, renewed_ms, next_poll_s)
            return
        deliveries = self._take_chunk(peer, tasks)
        peer.push(Deliver(tuple(deliveries), self._may_hold_back(tasks[: len(deliveries)])))
        for delivery in deliveries:
            del unsent[delivery.task_id, delivery.token]
        self._loop.call_soon(self._send_next, peer, renewed_ms)

    def _renew(self, session_id: bytes, tasks: Sequence[LiveTask]) -> None:
        items = [
            (task.task_id, task.lease.token, lease_ms(task.policy.timeout_ms))
            for task in tasks
            if task.lease is not None
        ]
        self._propose(ExtendLeases(session_id, tuple(items)))

    # ------------------------------------------------------------ reading

    def _take_chunk(self, peer: Peer | None, tasks: Sequence[LiveTask]) -> list[Delivery]:
        """Read a chunk and count it against the output budget."""
        chunk, size = self._read_chunk(tasks)
        if peer is not None and (output := output_of(peer)) is not None:
            output.charge(size)
            output.spend(size)
        return chunk

    def _read_chunk(self, tasks: Sequence[LiveTask]) -> tuple[list[Delivery], int]:
        """Build deliveries for the first tasks, until they reach CHUNK_BYTES. Return them and their size.

        Sizes are unknown before reading, and payloads that do not fit are read again for the next chunk. The
        read size therefore adapts to how many fitted last time.
        """
        chunk: list[Delivery] = []
        budget = CHUNK_BYTES
        while len(chunk) < len(tasks):
            batch = tasks[len(chunk) : len(chunk) + self._read_count]
            payloads = self._buffer.payloads([task.seq for task in batch])
            for task in batch:
                payload = payloads[task.seq]
                if task.extras is not None and (member := task.extras.member) is not None:
                    payload = delivered_payload(task.task_id, member, payload, self._buffer.member_result)
                chunk.append(delivery := self._delivery(task, payload))
                budget -= len(payload)
                if delivery.metadata:
                    budget -= sum(map(len, chain(*delivery.metadata.items())))
                if budget <= 0:
                    self._read_count = min(len(chunk), READ_MAX)
                    return chunk, CHUNK_BYTES - budget
            self._read_count = min(2 * self._read_count, READ_MAX)
        return chunk, CHUNK_BYTES - budget

    def _delivery(self, task: LiveTask, payload: bytes) -> Delivery:
        policy, lease, extras = task.policy, task.lease, task.extras
        assert lease is not None, "a running task has a lease"
        owner = self._workflows.durable(task.seq) if extras is not None and extras.is_owner else None
        return Delivery(
            task.task_id,
            lease.token,
            policy.queue_type.task_type,
            payload,
            task.attempts,
            policy.timeout_ms,
            policy.queue_type.queue,
            policy.priority,
            task.created_ms,
            policy.max_retries,
            self._buffer.metadata(task.seq) if extras is not None and extras.has_metadata else {},
            lease.mode == PREFETCHED,
            0 if owner is None else owner.steps,
            task.counters.errors + task.counters.timeouts if task.attempts > 1 else -1,
            *(() if extras is None else self._conditions(task, extras, lease, owner)),
        )

    def _conditions(
        self, task: LiveTask, extras: TaskExtras, lease: Lease, owner: Durable | None
    ) -> tuple[int, int, bool, bool, int, bool, bool, bool]:
        """Return a Delivery's fields about expiry, limits and failure handling.

        Only a first attempt can expire.
        """
        expires_in_ms = 0
        if extras.expires_at_ms and task.attempts == 1:
            expires_in_ms = max(1, extras.expires_at_ms - self._clock.now_ms())
        is_blocking = any(map(_is_blocked, extras.keys))
        is_isolated = lease.mode >= ISOLATED
        has_not_begun = extras.restarts > 0 if owner is None else not owner.has_begun
        spans_deploy = (
            owner is not None and owner.has_compensations and self._spans_deploy(task, lease, owner)
        )
        limits = _limits_of(extras)
        conditions = limits, expires_in_ms, is_blocking, is_isolated, extras.restarts, has_not_begun
        return *conditions, spans_deploy, may_be_handled(self._workflows, extras.member)


def _is_blocked(key: Key) -> bool:
    """Whether a limit's key is keeping other tasks from starting.

    A full key counts if tasks wait for it, or if it is its limit's only key.
    """
    if key.closure is not None and key.closure.is_probing:
        return True
    return key.is_full and (key.waiting > 0 or not key.id[2])


def _limits_of(extras: TaskExtras) -> int:
    limits = _UNIQUE if extras.unique_key else 0
    if extras.flow is not None:
        flow = as_sent(extras.flow)
        limits |= _DEBOUNCE | (flow.concurrency and _CONCURRENCY) | (flow.rate_count and _RATE)
        limits |= (_FAIR_BY if flow.fair_key else 0) | (_BREAKER if flow.breaker else 0)
    return limits


def _has_room(peer: Peer) -> bool:
    """Whether a peer has room for another chunk.

    Payload sizes are unknown before reading, so a chunk may be read until the budget is full.
    """
    output = output_of(peer)
    return output is None or not (output.is_slice_spent or output.is_full_for(namespace_of(peer)))


def _leases_in_mode(tasks: Sequence[LiveTask], mode: int) -> tuple[tuple[bytes, int], ...]:
    return tuple(
        [(task.task_id, task.lease.token) for task in tasks if task.lease and task.lease.mode == mode]
    )


def _is_held(task: LiveTask, session_id: bytes | None, token: int) -> bool:
    lease = task.lease
    return lease is not None and lease.session_id == session_id and lease.token == token
