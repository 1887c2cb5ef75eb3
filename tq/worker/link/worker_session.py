"""One session with the broker: its connection, its leases, and the senders that report on them."""

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from tq.clock import Clock
from tq.messages import Abort, Delivery, Drain, Recall, Reply, Request
from tq.worker.link.connection import BrokerConnection, ConnectOptions, TakeProfile, WorkerIdentity
from tq.worker.link.heartbeat import HeartbeatSender
from tq.worker.link.prefetch import PrefetchController
from tq.worker.link.result_sender import LeaseKey, Requester, ResultSender
from tq.worker.results import DONE, AttemptResult


class Load(NamedTuple):
    """The load that a session's heartbeat reports to the broker."""

    running: int
    needs_slots: bool = False
    slots: int = 0


class LeaseHolder(Protocol):
    """Runs a session's tasks. It ends each lease once, with `settle`, `give_back` or `forget`."""

    def on_deliver(self, deliveries: Sequence[Delivery]) -> None:
        """Receive new tasks. None is held already, or has a result that is yet to be acknowledged."""
        ...

    def on_cancel(self, reasons: Mapping[LeaseKey, str]) -> None: ...

    def on_lost(self, keys: Sequence[LeaseKey]) -> None:
        """Stop the tasks whose leases are lost.

        Lost leases are settled too, because the broker counts their slots as busy until then.
        """
        ...

    def on_recall(self, keys: Sequence[LeaseKey]) -> None:
        """Give back those of these tasks that have not started, as the broker asks."""
        ...

    def before_register(self) -> None:
        """Prepare for a registration.

        The leases that are held afterwards count as started. Forgotten ones are delivered again.
        """
        ...

    def load(self) -> Load: ...


class SessionEvents(Protocol):
    """Receives the events of any session that concern the worker as a whole."""

    def on_session_open(self, session: WorkerSession) -> None:
        """The session has registered, or registered again."""
        ...

    def on_received(self, session: WorkerSession, deliveries: Sequence[Delivery]) -> None:
        """The session has received these tasks, and passed them to its `LeaseHolder`."""
        ...

    def on_settled(self) -> None:
        """The session's last result has been acknowledged."""
        ...

    def on_drain(self, push: Drain) -> None: ...


class Sender(Protocol):
    def connect(self, connection: Requester) -> None: ...

    def disconnect(self) -> None: ...


class SessionContext(NamedTuple):
    """What all sessions of a worker share."""

    connect: ConnectOptions
    loop: asyncio.AbstractEventLoop
    clock: Clock
    rng: random.Random
    events: SessionEvents


class WorkerSession:
    """A worker's session at the broker. Runs on one event loop, and implements `ConnectionListener`."""

    def __init__(
        self,
        identity: WorkerIdentity,
        context: SessionContext,
        holder: LeaseHolder,
        *,
        capacity: int = 0,
        prefetch_max: int = 0,
        read_stack: Callable[[LeaseKey, Callable[[str], None]], None] | None = None,
        take_profile: TakeProfile | None = None,
        are_short: Callable[[Sequence[Delivery]], bool] = lambda deliveries: False,
        collect: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare a session.

        are_short: whether these tasks are known to end soon. Only their results are delayed to share a
        commit. collect: see `ResultSender`.
        """
        self._are_short = are_short
        self._context = context
        self._holder = holder
        self._read_stack = read_stack
        self._take_profile = take_profile
        self._held: set[LeaseKey] = set()
        self._requester: Requester | None = None
        self._resuming: asyncio.Task[bool] | None = None
        loop = context.loop
        self.prefetch = PrefetchController(loop, prefetch_max, lambda keys: self.results.requeue(keys))
        self.results: ResultSender = ResultSender(
            loop, context.rng, context.events.on_settled, self.prefetch.record_commit, collect
        )
        self.heartbeats = HeartbeatSender(loop, context.clock, self._on_lost)
        self._senders: list[Sender] = [self.results, self.heartbeats, self.prefetch]
        self.identity, self.connection = identity, self._new_connection(identity, capacity)

    @property
    def held(self) -> int:
        """The number of leases that have no result yet."""
        return len(self._held)

    def holds(self, delivery: Delivery) -> bool:
        return (delivery.task_id, delivery.token) in self._held

    def add_sender(self, sender: Sender) -> None:
        self._senders.append(sender)
        if self._requester is not None:
            sender.connect(self._requester)

    def replace_connection(self, identity: WorkerIdentity, capacity: int) -> None:
        """Prepare to register with other details. The session id must stay, and with it the leases."""
        if (requester := self._requester) is not None:
            self.on_disconnected()
            requester.close()
        is_draining = self.connection.is_draining
        self.identity, self.connection = identity, self._new_connection(identity, capacity)
        self.connection.is_draining = is_draining

    def settle(
        self,
        key: LeaseKey,
        result: AttemptResult,
        is_confirmed: bool = True,
        failed_steps: tuple[str, ...] = (),
    ) -> None:
        """Report an attempt's result.

        is_confirmed: the broker counts the task as started, so losing its result would use an attempt.
        """
        progress = None if result.cause == DONE else self.heartbeats.last_progress(key[0])
        item = result.as_item(key, progress, failed_steps)
        if self.prefetch.hold_back_count and result.cause == DONE and not is_confirmed:
            self.results.hold_back(item, self.prefetch.hold_back_count)
        else:
            self.results.add(item)
        self._held.discard(key)
        self.heartbeats.discard(key)

    def send(self, request: Request) -> None:
        """Send a request once, if the session is connected, and ignore its outcome."""
        if self._requester is not None:
            self._requester.request(request).add_done_callback(
                lambda done: done.cancelled() or done.exception()
            )

    def give_back(self, keys: Sequence[LeaseKey]) -> None:
        """Return tasks that have not started. It uses none of their attempts."""
        self.results.send_held_back()
        if keys:
            self.prefetch.give_back(keys)
            self.forget(keys)

    def forget(self, keys: Iterable[LeaseKey]) -> None:
        for key in keys:
            self._held.discard(key)
            self.heartbeats.discard(key)

    def suspend(self, leases_max: int) -> None:
        """Lower the capacity until `resume` is called."""
        self.connection.set_ceiling(leases_max)

    def resume(self, on_caught_up: Callable[[], None]) -> None:
        """Offer the whole capacity again, and call back once the broker has delivered what it had."""
        # Now, so that the broker sees it before the result that lets another session take more.
        self.connection.set_ceiling(None)
        self._resuming = self._context.loop.create_task(self.connection.caught_up())
        self._resuming.add_done_callback(lambda done: None if done.cancelled() else on_caught_up())

    def close(self) -> None:
        self.prefetch.disconnect()
        self.results.send_held_back()
        if self._resuming is not None:
            self._resuming.cancel()

    # ConnectionListener

    def held_leases(self) -> list[LeaseKey]:
        self._holder.before_register()
        self.prefetch.forget_unsent()
        return [*self._held, *self.results.keys()]

    def on_registered(self, connection: Requester, lost: list[LeaseKey]) -> None:
        self._requester = connection
        self._on_lost(lost)
        self.results.discard(set(lost))
        for sender in self._senders:
            sender.connect(connection)
        self._context.events.on_session_open(self)

    def on_disconnected(self) -> None:
        self._requester = None
        for sender in self._senders:
            sender.disconnect()

    def on_deliver(self, deliveries: tuple[Delivery, ...], may_hold_back: bool = False) -> None:
        self.prefetch.record_delivery(may_hold_back and self._are_short(deliveries))
        if not self.prefetch.hold_back_count:
            self.results.send_held_back()
        held, unsettled = self._held, set(self.results.keys()) if self.results.count else ()
        new = []
        for delivery in deliveries:
            key = (delivery.task_id, delivery.token)
            if key not in held and key not in unsettled:
                held.add(key)
                new.append(delivery)
        self._holder.on_deliver(new)
        self._context.events.on_received(self, new)

    def on_abort(self, push: Abort) -> None:
        reasons = {(task_id, token): reason or "cancelled" for task_id, token, reason in push.items}
        self._holder.on_cancel({key: reason for key, reason in reasons.items() if key in self._held})

    def on_recall(self, push: Recall) -> None:
        self._holder.on_recall([key for key in dict.fromkeys(push.leases) if key in self._held])

    def on_drain(self, push: Drain) -> None:
        self._context.events.on_drain(push)

    def send_heartbeat(self, connection: Requester, deadline: float) -> asyncio.Future[Reply]:
        running, needs_slots, slots = self._holder.load()
        return self.heartbeats.send_heartbeat(
            connection, running, deadline, needs_slots, slots, self.results.abandoned
        )

    # Internals

    def _new_connection(self, identity: WorkerIdentity, capacity: int) -> BrokerConnection:
        context = self._context
        return BrokerConnection(
            identity, context.connect, capacity, self, context.rng, self._read_stack, self._take_profile
        )

    def _on_lost(self, keys: list[LeaseKey]) -> None:
        self._holder.on_lost([key for key in keys if key in self._held])
