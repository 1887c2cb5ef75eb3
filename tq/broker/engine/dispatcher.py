"""Turns the machine's effects into pushes and claim replies. Leader only.

The payloads leased in one entry can total gigabytes, so they are sent in chunks as the worker reads. The list
of unsent tasks is not persisted: a worker that reconnects gets any leases it does not list again.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Sequence

from tq.broker.backend import Answer, Peer, is_behind
from tq.broker.engine.applier import WriteBuffer
from tq.broker.machine.commands import ClaimTasks, Command, ExtendLeases, SettleTasks
from tq.broker.machine.effects import ApplyResult, DeliverTasks, RevokeLease
from tq.broker.machine.records import LiveTask
from tq.broker.sessions.registry import WorkerRegistry
from tq.clock import Clock
from tq.messages import Abort, Claimed, Deliver, Delivery, Drain, SettleItem
from tq.task import LEASE_SLACK_MS, Cause, lease_ms

CHUNK_BYTES = 2 * 1024 * 1024
"""Payload bytes per push, which the last payload may exceed: a few milliseconds on the loop."""
READ_MAX = 16
"""Payloads per store read. More is no faster, and each can be 10 MiB."""
POLL_SECONDS, POLL_SECONDS_MAX = 0.005, 0.1
"""Exponential backoff for checking whether a slow worker has caught up."""
RENEW_MS = LEASE_SLACK_MS // 2
"""An older lease is renewed before its task is sent. While sending is blocked, it is renewed at half-life."""


class TaskDispatcher:
    def __init__(
        self,
        loop: AbstractEventLoop,
        written: WriteBuffer,
        roster: WorkerRegistry,
        clock: Clock,
        *,
        propose: Callable[[Command], None],
    ) -> None:
        """propose: adds a command to the next entry and ignores its reply."""
        self._loop = loop
        self._written = written
        self._roster = roster
        self._clock = clock
        self._propose = propose
        self._claims: dict[bytes, tuple[Answer, TimerHandle | None]] = {}
        # Leased but unsent tasks per peer, in order, by (task id, token). A peer has an entry exactly while
        # `_send_next` is scheduled for it.
        self._owed: dict[Peer, dict[tuple[bytes, int], LiveTask]] = {}
        self._read_count = READ_MAX
        self._is_stopped = False

    def perform_effects(self, outcome: ApplyResult) -> None:
        aborts: dict[bytes, list[tuple[bytes, int, str]]] = {}
        for effect in outcome.effects:
            if isinstance(effect, DeliverTasks):
                self._hand_out(effect)
            elif isinstance(effect, RevokeLease):
                if not (self._owed and self._call_off(effect)):
                    item = (effect.task_id, effect.token, effect.reason)
                    aborts.setdefault(effect.session_id, []).append(item)
            else:
                self._roster.push(effect.session_id, Drain("an operator drains this worker"))
        for session_id, items in aborts.items():
            self._roster.push(session_id, Abort(tuple(items)))

    def open_claim(self, session_id: bytes, answer: Answer, wait_ms: int) -> None:
        """Reply with the session's next leases, or empty after wait_ms. An earlier claim gets an empty reply.

        Call before the claim's command is applied, so that leases from the same entry find it.
        """
        self.end_claim(session_id)
        timer = self._loop.call_later(wait_ms / 1000, self.end_claim, session_id) if wait_ms else None
        self._claims[session_id] = (answer, timer)

    def take_unsent(self, peer: Peer, limit: int) -> list[Delivery]:
        """Take one chunk of at most `limit` unsent tasks, to reply to a claim."""
        owed, session_id = self._owed.get(peer), self._roster.session_of(peer)
        if owed is None or session_id is None or self._is_stopped:
            return []
        heads = [head for (_, token), head in owed.items() if _is_held(head, session_id, token)][:limit]
        tasks = self._portion(heads)
        if tasks:
            self._renew(session_id, heads[: len(tasks)])
        for task in tasks:
            del owed[task.task_id, task.token]
        return tasks

    def end_claim(self, session_id: bytes, *tasks: Delivery) -> bool:
        """Reply to the open claim with these tasks. Return False if there is none."""
        claim = self._claims.pop(session_id, None)
        if claim is None:
            return False
        answer, timer = claim
        if timer is not None:
            timer.cancel()
        # Withdraw the unused credit.
        self._propose(ClaimTasks(session_id, 0))
        answer(Claimed(tasks))
        return True

    def end_own_claim(self, session_id: bytes, answer: Answer) -> None:
        """Send an empty reply, unless this claim has been answered or replaced."""
        if session_id in self._claims and self._claims[session_id][0] is answer:
            self.end_claim(session_id)

    def end_claims(self) -> None:
        """Send an empty reply to every open claim."""
        for session_id in list(self._claims):
            self.end_claim(session_id)

    def stop(self) -> None:
        """End the claims, and read nothing more: the store is about to be closed."""
        self._is_stopped = True
        self.end_claims()

    def _hand_out(self, lease: DeliverTasks) -> None:
        session_id, heads = lease
        if session_id in self._claims:
            tasks = self._portion(heads)
            self.end_claim(session_id, *tasks)
            heads = heads[len(tasks) :]
            if not heads:
                return
        peer = self._roster.peer_of(session_id)
        if peer is None:
            # The tasks are redelivered when the worker registers again.
            return
        if peer not in self._owed and not is_behind(peer):
            tasks = self._portion(heads)
            peer.push(Deliver(tuple(tasks)))
            if len(tasks) == len(heads):
                return
            heads = heads[len(tasks) :]
        self._owe(peer, heads)

    # ------------------------------------------------------------ unsent tasks

    def _owe(self, peer: Peer, heads: Sequence[LiveTask]) -> None:
        owed = self._owed.get(peer)
        if owed is None:
            owed = self._owed[peer] = {}
            self._loop.call_soon(self._go_on, peer, self._clock.monotonic_ms())
        for head in heads:
            assert head.lease is not None, "a leased task has a hold"
            owed[head.task_id, head.lease.token] = head

    def _call_off(self, revoke: RevokeLease) -> bool:
        """Settle a revoked lease that was never sent, since its worker cannot. Return whether it was unsent."""
        peer = self._roster.peer_of(revoke.session_id)
        owed = self._owed.get(peer) if peer is not None else None
        if owed is None or owed.pop((revoke.task_id, revoke.token), None) is None:
            return False
        item = SettleItem(revoke.task_id, revoke.token, Cause.CANCELLED)
        self._propose(SettleTasks(revoke.session_id, (item,)))
        return True

    def _go_on(self, peer: Peer, renewed_ms: int, look_again_s: float = POLL_SECONDS) -> None:
        """Send the next chunk. Runs one loop iteration after a push, when backpressure is visible.

        renewed_ms: the monotonic time at which the oldest unsent lease began or was renewed.
        """
        owed, session_id = self._owed[peer], self._roster.session_of(peer)
        # Empty if the peer has disconnected or switched sessions.
        heads = [head for (_, token), head in owed.items() if _is_held(head, session_id, token)]
        if session_id is None or not heads or self._is_stopped:
            del self._owed[peer]
            return
        now_ms, renew_ms, has_to_wait = self._clock.monotonic_ms(), RENEW_MS, is_behind(peer)
        if has_to_wait:
            renew_ms = lease_ms(min([head.policy.timeout_ms for head in heads])) // 2
        if now_ms - renewed_ms >= renew_ms:
            # Time spent unsent must not count as run time. The server disconnects a worker that never reads.
            renewed_ms = now_ms
            self._renew(session_id, heads)
        if has_to_wait:
            next_look_s = min(2 * look_again_s, POLL_SECONDS_MAX)
            self._loop.call_later(look_again_s, self._go_on, peer, renewed_ms, next_look_s)
            return
        tasks = self._portion(heads)
        peer.push(Deliver(tuple(tasks)))
        for task in tasks:
            del owed[task.task_id, task.token]
        self._loop.call_soon(self._go_on, peer, renewed_ms)

    def _renew(self, session_id: bytes, heads: Sequence[LiveTask]) -> None:
        items = [
            (head.task_id, head.lease.token, lease_ms(head.policy.timeout_ms))
            for head in heads
            if head.lease is not None
        ]
        self._propose(ExtendLeases(session_id, tuple(items)))

    # ------------------------------------------------------------ reading

    def _portion(self, heads: Sequence[LiveTask]) -> list[Delivery]:
        """Build deliveries for the first tasks, until their payloads reach CHUNK_BYTES.

        Sizes are unknown before reading, and payloads that do not fit are read again for the next chunk. The
        read size therefore adapts to how many fitted last time.
        """
        made: list[Delivery] = []
        room = CHUNK_BYTES
        while len(made) < len(heads):
            some = heads[len(made) : len(made) + self._read_count]
            payloads = self._written.payloads([head.seq for head in some])
            for head in some:
                payload = payloads[head.seq]
                made.append(self._delivery(head, payload))
                room -= len(payload)
                if room <= 0:
                    self._read_count = min(len(made), READ_MAX)
                    return made
            self._read_count = min(2 * self._read_count, READ_MAX)
        return made

    def _delivery(self, head: LiveTask, payload: bytes) -> Delivery:
        terms, hold, extras = head.policy, head.lease, head.extras
        assert hold is not None, "a leased task has a hold"
        return Delivery(
            head.task_id,
            hold.token,
            terms.kind.task_type,
            payload,
            head.attempts,
            terms.timeout_ms,
            terms.kind.queue,
            terms.priority,
            head.created_ms,
            terms.max_retries,
            self._written.metadata(head.seq) if extras is not None and extras.has_metadata else {},
        )


def _is_held(head: LiveTask, session_id: bytes | None, token: int) -> bool:
    hold = head.lease
    return hold is not None and hold.session_id == session_id and hold.token == token
