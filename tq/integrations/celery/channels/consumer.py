"""Consumes tq queues for a kombu channel."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from celery.signals import worker_shutting_down
from celery.worker import state
from kombu.exceptions import DecodeError

from tq import Cause, TqError
from tq.errors import Outcome as ErrorOutcome
from tq.integrations.celery.channels import stock_worker
from tq.integrations.celery.channels.inbox import Inbox
from tq.integrations.celery.channels.session import SessionThread
from tq.integrations.celery.endpoint import Endpoint
from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.leases.outcomes import REQUEUED, Outcome, failure
from tq.integrations.celery.leases.requests import DELIVERING, track_requests
from tq.integrations.celery.leases.start_records import LOST, StartRecords
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.messages.revocations import Revocations
from tq.integrations.celery.messages.submission import eta_ms
from tq.integrations.celery.queue_order import QueueStrategy
from tq.messages import Delivery
from tq.model import ids
from tq.model.limits import CAPACITY_MAX
from tq.worker.session import FLUSH_SECONDS, LeaseKey, Session

UNLIMITED_PREFETCH = 1_000
"""How many messages are prefetched if the prefetch count is 0, which means no limit in AMQP."""
REQUEUE_DELAY_MS = 1_000
"""Delay for a task that could not be checked because the broker was unavailable."""
EARLY_MS = 5_000
"""How long before its ETA a task must arrive to count as released by an operator, which drops the ETA."""

log = logging.getLogger("tq.celery")


class Handler(NamedTuple):
    callback: Callable[[Message], object]
    no_ack: bool
    pool_size: int
    """The pool size of the Celery worker, if this is that worker's task consumer.

    It is 0 for any other consumer, whose callback handles the message itself.
    """


class QueueConsumer:
    """The leases of one channel. Messages are delivered on the thread that drains the inbox."""

    def __init__(
        self, channel: object, endpoint: Endpoint, inbox: Inbox, prefetch_count: int, strategy: QueueStrategy
    ) -> None:
        track_requests()
        self._strategy = strategy
        self._channel = channel
        self._inbox = inbox
        self._prefetch_count = prefetch_count
        self._handlers: dict[str, Handler] = {}
        self._has_cancelled = False
        self.leases: dict[LeaseKey, Lease] = {}
        self._in_inbox: dict[LeaseKey, Delivery] = {}
        self._started_early: set[LeaseKey] = set()
        self._started_early_max = 0
        self._handed_out: set[LeaseKey] = set()
        self._handed_out_max = 0
        self._lock = threading.Lock()
        self._is_closed = False
        self._recording: Any = None
        self._start_records = StartRecords(endpoint.client)
        self._revocations = Revocations(endpoint.client)
        self._session = Session(endpoint.settings, stock_worker.node_name(), self, queue_order=strategy.order)
        self._thread = SessionThread(self._session)

    def consume(self, queue: str, handler: Handler) -> None:
        self._handlers[queue] = handler
        if handler.pool_size and self._recording is None:
            self._recording = stock_worker.record_endings(self._handlers.copy)
            worker_shutting_down.connect(self._on_shutting_down)

    def cancel(self, queue: str) -> None:
        self._handlers.pop(queue, None)
        self._has_cancelled = True
        self.configure()
        for key, delivery in self._in_inbox.copy().items():  # the caller may never drain events again
            if delivery.queue == queue:
                self._requeue_from_inbox(key)

    def wait_for_requeues(self) -> None:
        """Wait until the prefetched messages of a queue that is no longer consumed are back in it."""
        if self._has_cancelled and not self._is_closed:
            self._has_cancelled = False
            flushed = Inbox()
            self._session.flush(lambda _: flushed.post(lambda: None), FLUSH_SECONDS)
            with suppress(TimeoutError):  # a forked child has no session
                flushed.run_one(FLUSH_SECONDS)

    def set_prefetch(self, count: int) -> None:
        if count != self._prefetch_count:
            self._prefetch_count = count
            self.configure()

    def configure(self) -> None:
        """Tell the broker the queues, how many messages can start at once, and how many more may wait."""
        with self._lock:
            # An acknowledged task does not count towards Celery's prefetch, but it still holds a lease.
            held = min((self._prefetch_count or UNLIMITED_PREFETCH) + self._started_early_max, CAPACITY_MAX)
            handlers = self._handlers.copy()
            pool_size = max((each.pool_size for each in handlers.values()), default=0)
            capacity = min((pool_size or 1) + self._handed_out_max, held)
            self._session.configure(self._strategy.arrange(handlers), capacity, prefetch=held - capacity)

    def close(self) -> None:
        self._is_closed = True
        if self._recording is not None:
            self._recording.cancel()
        self._revocations.close()
        self._thread.close()

    # Called by leases, on any thread

    def on_early_start(self, lease: Lease) -> None:
        if lease.key not in self.leases:  # it was acknowledged before it started
            return
        self._start_records.on_start(lease.delivery)
        self._started_early.add(lease.key)
        if (count := len(self._started_early)) > self._started_early_max:
            self._started_early_max = count
            self.configure()

    def settle(self, lease: Lease, outcome: Outcome, delay_ms: int = -1) -> None:
        if self.leases.pop(lease.key, None) is None:
            return
        self._handed_out.discard(lease.key)
        backlog = len(state.reserved_requests) - len(state.active_requests)
        self._session.settle(
            lease.key,
            outcome.cause,
            outcome.text,
            delay_ms,
            backlog=backlog,
            retried_error=outcome.retried_error,
            is_unintended=outcome.is_unintended,
        )
        if lease.has_start_record:
            self._started_early.discard(lease.key)
            self._start_records.on_end(lease.delivery, outcome)

    # SessionListener

    def on_delivery(self, delivery: Delivery) -> None:
        key = delivery.task_id, delivery.token
        self._in_inbox[key] = delivery
        if delivery.queue in self._handlers:
            self._inbox.post(partial(self._deliver, key))
        else:
            self._requeue_from_inbox(key)

    def on_cancelled(self, key: LeaseKey) -> None:
        self._inbox.post(partial(self._cancel, key))

    def on_lease_lost(self, key: LeaseKey) -> None:
        self._inbox.post(partial(self._forget, key))

    def on_drain(self) -> None:
        self._inbox.post(stock_worker.shut_down)

    def on_refused(self, error: BaseException) -> None:
        def raise_error() -> None:
            raise error

        self._inbox.post(raise_error)

    # Internals

    def _on_shutting_down(self, **_: Any) -> None:
        self._session.drain()

    def _requeue_from_inbox(self, key: LeaseKey) -> None:
        if self._in_inbox.pop(key, None) is not None:
            self._session.settle(key, REQUEUED.cause, REQUEUED.text)

    def _deliver(self, key: LeaseKey) -> None:
        if (delivery := self._in_inbox.pop(key, None)) is None or self._is_closed:
            return
        lease = Lease(self, delivery, partial(self._session.mark_started, key))
        lease.will_report = False  # until Celery hands the request to its pool, which a Strategy need not do
        self.leases[lease.key] = lease
        handler = self._handlers.get(delivery.queue)
        if handler is None:
            self.settle(lease, REQUEUED)
        elif (message := self._admit(lease)) is not None:
            self._call(handler, message, lease)

    def _admit(self, lease: Lease) -> Message | None:
        """Return the kombu message of a leased task, or None after settling a task that must not run."""
        delivery = lease.delivery
        try:
            envelope = envelopes.decode(delivery.payload)
            lease.celery_id = str(envelope.headers.get("id") or "")
            due_ms = eta_ms(envelope.headers)
            earlier = self._start_records.earlier_outcome(delivery) if delivery.attempt > 1 else None
            if lease.celery_id and self._revocations.covers(lease.celery_id, delivery, due_ms):
                state.revoked.add(lease.celery_id)
        except (DecodeError, TqError) as error:
            log.error("cannot run task %s: %s", ids.to_text(delivery.task_id), error)
            if isinstance(error, TqError) and error.outcome is not ErrorOutcome.REJECTED:
                self.settle(lease, Outcome(Cause.RELEASED, error.text), REQUEUE_DELAY_MS)
            else:
                self.settle(lease, failure(error))
            return None
        if earlier is not None and earlier is not LOST:
            self.settle(lease, earlier)
            return None
        lease.was_lost = earlier is LOST
        if due_ms > time.time() * 1000 + EARLY_MS:
            envelope.headers["eta"] = None
        return Message(envelope, self._channel, lease)

    def _call(self, handler: Handler, message: Message, lease: Lease) -> None:
        lease.is_delivering = True
        token = DELIVERING.set(lease)
        try:
            if not handler.pool_size:
                lease.start(is_once=False)
            if handler.no_ack:
                lease.acknowledge()
            handler.callback(message)
        except Exception as error:
            if lease.request is not None or lease.outcome or "task" not in message.headers:
                raise
            # Celery lets some malformed messages stop the worker, and so would the next worker.
            log.exception("task %s is malformed", ids.to_text(lease.delivery.task_id))
            self.settle(lease, failure(error))
        finally:
            DELIVERING.reset(token)
            lease.is_delivering = False
            lease.settle_if_due()
            if not handler.pool_size and lease.key in self.leases:
                self._free_slot(lease)

    def _free_slot(self, lease: Lease) -> None:
        """Free a message's slot.

        The callback has returned without acknowledging, so it can take another message.
        """
        self._handed_out.add(lease.key)
        if len(self._handed_out) > self._handed_out_max:
            self._handed_out_max = len(self._handed_out)
            self.configure()

    def _cancel(self, key: LeaseKey) -> None:
        if (lease := self.leases.get(key)) is not None and lease.request is not None:
            lease.is_cancelled = True
            stock_worker.terminate(lease.request)

    def _forget(self, key: LeaseKey) -> None:
        """Forget a lost lease.

        A running task continues, as in Celery after a lost connection. A waiting one is dropped.
        """
        if (lease := self.leases.get(key)) is not None:
            log.warning("the lease of task %s was lost; another worker may run it", ids.to_text(key[0]))
            lease.is_stale = True
