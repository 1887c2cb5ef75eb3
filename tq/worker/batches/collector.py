"""The session of one batch handler: collects its items, starts them as batches and settles each item."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Protocol

from tq.app.definition import Definition
from tq.clock import Clock
from tq.limits import CAPACITY_MAX
from tq.messages import Abort, Delivery, Drain, Recall, Reply, SettleItem
from tq.task import LEASE_SLACK_MS, TIMEOUT_MS_MAX, lease_ms
from tq.worker.attempt import CANCELLED, CRASH, DONE, LEASE_LOST, AttemptResult
from tq.worker.batches.attempt import BatchAttempt, Outcomes
from tq.worker.batches.backlog import Backlog
from tq.worker.batches.sharing import SLOT_WAIT_MS_MAX
from tq.worker.link.connection import BrokerConnection, ConnectOptions, WorkerIdentity
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.prefetch import PrefetchController
from tq.worker.link.result_sender import LeaseKey, Requester, ResultSender
from tq.worker.slots.consumer import Consumer

COVERED_WAIT_MS = LEASE_SLACK_MS // 2 - SLOT_WAIT_MS_MAX
"""With a longer `wait`, each lease is extended on arrival."""
SHORT_RUN_MS = SLOT_WAIT_MS_MAX // 2
"""While batches are shorter, one more is collected than there are slots, so that none waits for a commit."""
RENEW_MS = 30_000
"""How often the leases of a crashed batch are extended while its halves wait for a slot."""


class CollectorListener(Protocol):
    """The worker's callbacks."""

    def on_received(self, deliveries: tuple[Delivery, ...], protocol_version: int) -> None: ...

    def on_session_open(self, session_id: bytes) -> None: ...

    def on_idle(self) -> None: ...

    def on_settled(self) -> None: ...

    def on_drain(self, push: Drain) -> None: ...


class BatchCollector:
    """Runs on the main loop. Implements `ConnectionListener` and `sharing.Claimant`."""

    def __init__(
        self,
        definition: Definition,
        identity: WorkerIdentity,
        connect: ConnectOptions,
        consumer: Consumer,
        listener: CollectorListener,
        *,
        slots_max: int,
        items_max: int | None,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        """slots_max: the worker's limit for all executors. items_max: a cap on the items that it holds."""
        assert definition.batch is not None
        self._loop = loop = asyncio.get_running_loop()
        self._definition, self._policy = definition, definition.batch
        self._consumer = consumer
        self._listener = listener
        self._slots_max = slots_max
        self._items_max = min(items_max or CAPACITY_MAX, CAPACITY_MAX)
        self._clock = clock
        self._backlog = Backlog(self._policy)
        self._halves: deque[list[Delivery]] = deque()
        """Parts of crashed batches, and isolated items. They run before the backlog, and stay here."""
        self._held: dict[LeaseKey, BatchAttempt | None] = {}
        """Every item without a result, and its batch if that is running."""
        self._timer: asyncio.TimerHandle | None = None
        self._renewed_ms = 0
        self._is_fast = self._is_closing = self._is_draining = False
        self.identity = identity = identity._replace(batch_size=self._policy.size)
        self.results = ResultSender(loop, rng, listener.on_settled, lambda latency_s: None)
        self._heartbeats = HeartbeatSender(loop, clock, self._on_lost)
        self._returns = PrefetchController(loop, 0, self.results.requeue)
        self.connection = BrokerConnection(
            identity, connect, self._wanted_capacity(), self, rng, self.read_stack
        )

    @property
    def is_idle(self) -> bool:
        return not self._held

    @property
    def returned(self) -> int:
        """The number of items that went back to the broker without having started."""
        return self._returns.returned

    def flush(self) -> None:
        """Start the items that have arrived without waiting for more."""
        self._backlog.flush(self._clock.monotonic_ms())
        self._consumer.grant_slots()

    def take_no_more(self) -> None:
        """Stop collecting. What has arrived, or still does, no longer waits for a full batch."""
        self._is_closing = True
        self.connection.set_capacity(0)
        self._backlog.flush(self._clock.monotonic_ms())

    def drain(self) -> None:
        """Return the items that have not started, and any that still arrive."""
        self._is_draining = True
        halves, self._halves = self._halves, deque()
        self._give_back([item for half in halves for item in half] + self._backlog.clear())

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    # ConnectionListener

    def held_leases(self) -> list[LeaseKey]:
        self._returns.forget_unsent()  # unlisted leases are delivered again
        return [*self._held, *self.results.keys()]

    def on_registered(self, connection: Requester, lost: list[LeaseKey]) -> None:
        self._on_lost(lost)
        self.results.discard(set(lost))
        self.results.connect(connection)
        self._heartbeats.connect(connection)
        self._returns.connect(connection)
        self._listener.on_session_open(self.identity.session_id)

    def on_disconnected(self) -> None:
        self.results.disconnect()
        self._heartbeats.disconnect()
        self._returns.disconnect()

    def on_deliver(self, deliveries: tuple[Delivery, ...]) -> None:
        held, unsettled = self._held, set(self.results.keys())
        items = []
        for item in deliveries:
            if (key := (item.task_id, item.token)) not in held and key not in unsettled:
                held[key] = None
                items.append(item)
        self._listener.on_received(deliveries, self.connection.protocol_version)
        if self._is_draining:
            self._give_back(items)
            return
        if isolated := [[item] for item in items if item.is_isolated]:
            items = [item for item in items if not item.is_isolated]
            self._halves.extend(isolated)
            self._renew_halves()
        if self._policy.wait_ms > COVERED_WAIT_MS:
            self._keep_leases(items, self._policy.wait_ms + SLOT_WAIT_MS_MAX)
        self._backlog.add(items, self._clock.monotonic_ms())
        # A running batch frees places when it ends, so until then more items may yet come.
        if self._is_closing or (any(item.is_blocking for item in items) and not self._count_running()):
            self._backlog.flush(self._clock.monotonic_ms())
        self._consumer.grant_slots()
        self._set_timer()

    def on_abort(self, push: Abort) -> None:
        self._withdraw(
            {
                (task_id, token): AttemptResult(CANCELLED, error=reason or "cancelled")
                for task_id, token, reason in push.items
            }
        )

    def on_recall(self, push: Recall) -> None:
        self._give_back(self._remove_waiting(set(push.leases)))

    def on_drain(self, push: Drain) -> None:
        self._listener.on_drain(push)

    def send_heartbeat(self, connection: Requester, deadline: float) -> asyncio.Future[Reply]:
        return self._heartbeats.send_heartbeat(connection, self._count_running(), deadline, slots=self._slots)

    def read_stack(self, key: LeaseKey, on_stack: Callable[[str], None]) -> None:
        """An item's stack is that of its batch."""
        run = self._held.get(key)
        self._consumer.read_stack(key if run is None else run.key, on_stack)

    # Claimant

    @property
    def has_pause(self) -> bool:
        return self.results.has_pause

    @property
    def has_room(self) -> bool:
        return self._consumer.has_slot(self._definition.lane)

    def waited_ms(self, now_ms: int) -> int | None:
        due_ms = self._backlog.due_ms
        if due_ms is not None and due_ms <= now_ms:
            return now_ms - due_ms
        return 0 if self._halves else None

    def start_next(self) -> bool:
        now_ms = self._clock.monotonic_ms()
        self._give_back(self._backlog.remove_expired(now_ms))
        if self.waited_ms(now_ms) is None or not self.has_room:
            return False
        items = self._halves.popleft() if self._halves else self._backlog.take()
        run = BatchAttempt(items, self._definition, self._heartbeats, self._clock, self._settle)
        for item in items:
            self._held[item.task_id, item.token] = run
        self._consumer.start_batch(run)
        self._set_timer()
        return True

    def hand_back(self) -> None:
        self.connection.set_ceiling(len(self._held) - len(self._backlog))
        self._give_back(self._backlog.clear())

    def on_resumed(self) -> None:
        self._backlog.flush(self._clock.monotonic_ms())  # they were due when they were returned

    def sweep(self, now_ms: int) -> None:
        self._give_back(self._backlog.remove_expired(now_ms))
        if not self._is_closing and (capacity := self._wanted_capacity()) != self.connection.capacity:
            self.connection.set_capacity(capacity)
        if self._halves and now_ms - self._renewed_ms >= RENEW_MS:
            self._renew_halves()

    # Internals

    @property
    def _slots(self) -> int:
        return min(self._slots_max, self._consumer.pools[self._definition.lane].limit)

    def _wanted_capacity(self) -> int:
        return min((self._slots + self._is_fast) * self._policy.size, self._items_max)

    def _count_running(self) -> int:
        return len(self._held) - len(self._backlog) - sum(map(len, self._halves))

    def _set_timer(self) -> None:
        """Ask for a slot when the next batch is due. Later items never make it due later."""
        if self._timer is None and (due_ms := self._backlog.due_ms) is not None:
            left_ms = due_ms - self._clock.monotonic_ms()
            if left_ms > 0:
                self._timer = self._loop.call_later(left_ms / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._set_timer()
        self._consumer.grant_slots()

    def _keep_leases(self, items: list[Delivery], hold_ms: int) -> None:
        """Extend the leases, so that time spent waiting here does not count toward the timeout."""
        if items:
            longest_ms = max([item.timeout_ms for item in items])
            self._heartbeats.request_extensions(items, min(hold_ms + lease_ms(longest_ms), TIMEOUT_MS_MAX))

    def _renew_halves(self) -> None:
        self._renewed_ms = self._clock.monotonic_ms()
        self._keep_leases([item for half in self._halves for item in half], 2 * RENEW_MS)

    def _give_back(self, items: list[Delivery]) -> None:
        if keys := [(item.task_id, item.token) for item in items]:
            self._returns.give_back(keys)
            self._forget(keys)

    def _forget(self, keys: Iterable[LeaseKey]) -> None:
        for key in keys:
            del self._held[key]
            self._heartbeats.discard(key)
        if not self._held:
            self._listener.on_idle()

    def _on_lost(self, keys: list[LeaseKey]) -> None:
        self._withdraw(dict.fromkeys(keys, AttemptResult(LEASE_LOST, error="its lease was lost")))

    def _withdraw(self, results: Mapping[LeaseKey, AttemptResult]) -> None:
        """Give these items their results. A running batch goes on for its other items, if it has any."""
        waiting = set()
        continuing: set[BatchAttempt] = set()
        for key, result in results.items():
            if key not in self._held:
                continue
            if (run := self._held[key]) is None:
                waiting.add(key)
                self.results.add(SettleItem(key[0], key[1], *result))
                continue
            run.withdrawn[key] = result
            if len(run.withdrawn) == len(run.items):
                self._consumer.stop_batch(run, result.cause, result.error)
            else:
                continuing.add(run)
        for run in continuing:
            if run.stop_cause < 0:
                self._consumer.read_stack(run.key, run.keep_stack)
        if waiting:
            self._remove_waiting(waiting)
            self._forget(waiting)

    def _remove_waiting(self, keys: Container[LeaseKey]) -> list[Delivery]:
        removed = [one for half in self._halves for one in half if (one.task_id, one.token) in keys]
        halves = ([one for one in half if (one.task_id, one.token) not in keys] for half in self._halves)
        self._halves = deque(filter(None, halves))
        return removed + self._backlog.remove(keys)

    def _settle(self, run: BatchAttempt, result: AttemptResult, took_ms: int) -> Outcomes:
        self._is_fast = took_ms < SHORT_RUN_MS
        outcomes = run.outcomes(result, took_ms)
        if result.cause == CRASH and len(crashed := [item for item, own in outcomes if own is result]) > 1:
            outcomes = [(item, own) for item, own in outcomes if own is not result]
            self._split(crashed)
        for item, own in outcomes:
            progress = None if own.cause == DONE else self._heartbeats.last_progress(item.task_id)
            self.results.add(SettleItem(item.task_id, item.token, *own, progress))
        self._forget([(item.task_id, item.token) for item, _ in outcomes])
        return outcomes

    def _split(self, items: list[Delivery]) -> None:
        """Run a crashed batch again in halves, so that only an item that crashes alone is blamed."""
        middle = len(items) // 2
        self._halves.extendleft((items[middle:], items[:middle]))
        for item in items:
            self._held[item.task_id, item.token] = None
        if self._is_draining:
            self.drain()
        self._renew_halves()
