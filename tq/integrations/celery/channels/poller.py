"""Polls a tq queue for kombu's `basic_get`."""

import atexit
import logging
import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kombu.exceptions import DecodeError

from tq import BadRequest, BrokerUnavailable, TqError
from tq.integrations.celery.channels.inbox import Inbox
from tq.integrations.celery.channels.session import SessionThread
from tq.integrations.celery.endpoint import Endpoint
from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.leases.outcomes import REQUEUED, Outcome, failure
from tq.integrations.celery.messages.envelope import decode
from tq.integrations.celery.messages.lookup import ready_count
from tq.messages import Delivery
from tq.model import ids
from tq.model.limits import CAPACITY_MAX
from tq.worker.session import LeaseKey, Session

CLAIM_SECONDS = 30.0
"""The timeout of a claim, which outlasts an election or a restart."""
HELD_MAX = CAPACITY_MAX
"""The most messages that a poller holds. A session can list no more leases when it reconnects."""
EMPTY_CLAIMS_MAX = 3
"""How many empty claims in a row mean that the queue is paused or at a limit.

One is not enough, since an election can end a claim early.
"""

log = logging.getLogger("tq.celery")


class QueuePoller:
    """The leases that one kombu connection has claimed from one queue, with a session that has no capacity.

    The connection's channels share it, because programs often leave channels open after an error.
    A claim is a write, so a queue that was last found empty is only read until it has a message.
    """

    def __init__(self, endpoint: Endpoint, queue: str) -> None:
        self._pid = os.getpid()
        self.channels: set[object] = set()
        self._leases: dict[LeaseKey, tuple[Lease, object]] = {}
        """The held leases, each with the channel that took it."""
        self._turn = threading.Lock()
        self._endpoint = endpoint
        self._queue = queue
        self._was_empty = True
        self._has_requeued = False
        self._is_drained = False
        self._refusal: BaseException | None = None
        self._wakeups = Inbox()
        # Not the name of this process's worker, because the broker pauses and drains sessions by name.
        self._session = Session(endpoint.settings, f"poller-{socket.gethostname()}-{self._pid}", self)
        self._session.configure((queue,), 0)
        self._thread = SessionThread(self._session)
        atexit.register(self.close)  # a pooled connection is never closed, and may have unsent settles

    @property
    def is_usable(self) -> bool:
        """Whether the poller can claim. False after a fork or a refusal, and once a drain has finished."""
        return self._pid == os.getpid() and self._refusal is None and not (self._is_drained and self.is_idle)

    @property
    def is_idle(self) -> bool:
        return not self._leases

    def leases_of(self, channel: object) -> list[Lease]:
        return [lease for lease, holder in list(self._leases.values()) if holder is channel]

    def get(self, channel: object, *, no_ack: bool) -> Message | None:
        """Lease the next message. One that cannot be decoded becomes a dead letter, and is skipped."""
        self.channels.add(channel)
        while (delivery := self._next_delivery()) is not None:
            lease = Lease(self, delivery)
            self._leases[lease.key] = lease, channel
            try:
                message = Message(decode(delivery.payload), channel, lease)
            except DecodeError as error:
                log.error("cannot read task %s: %s", ids.to_text(delivery.task_id), error)
                self.settle(lease, failure(error))
                continue
            if no_ack:
                lease.acknowledge()
            return message
        return None

    def wait_for_requeues(self) -> None:
        """Return once the messages that were requeued are back in the queue."""
        if self._has_requeued and self._pid == os.getpid():
            self._call(self._session.flush)
            self._has_requeued = False

    def leave(self, channel: object) -> None:
        """Requeue the channel's messages."""
        self.channels.discard(channel)
        for lease in self.leases_of(channel):
            self.settle(lease, REQUEUED)
        with suppress(TqError):  # the session keeps trying
            self.wait_for_requeues()

    def close(self) -> None:
        atexit.unregister(self.close)
        self._thread.close()

    # Called by leases, on any thread

    def on_early_start(self, lease: Lease) -> None:
        """Do nothing, because a polled message has no Celery request to start."""

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        if self._leases.pop(lease.key, None) is not None:
            self._session.settle(lease.key, outcome.cause, outcome.text)
            if outcome is REQUEUED:
                self._has_requeued = True

    # SessionListener

    def on_delivery(self, delivery: Delivery) -> None:
        self._requeue(delivery)

    def on_cancelled(self, key: LeaseKey) -> None:
        """Do nothing, because the caller has the message, and settles it."""

    def on_lease_lost(self, key: LeaseKey) -> None:
        log.warning("the lease of message %s was lost; it will be delivered again", ids.to_text(key[0]))

    def on_drain(self) -> None:
        self._is_drained = True

    def on_refused(self, error: BaseException) -> None:
        self._refusal = error
        self._wakeups.post(lambda: None)

    # Internals

    def _next_delivery(self) -> Delivery | None:
        self.wait_for_requeues()
        is_full = len(self._leases) >= HELD_MAX
        for _ in range(EMPTY_CLAIMS_MAX):
            if (self._was_empty or is_full) and not ready_count(self._endpoint.client, self._queue):
                break
            if is_full:
                raise BadRequest(
                    f"this connection holds {HELD_MAX:,} unacknowledged messages of queue {self._queue!r};"
                    " acknowledge some, or poll on another connection"
                )
            if self._is_drained:
                raise BrokerUnavailable(
                    f"an operator drained the poller of queue {self._queue!r}; settle its messages first"
                )
            delivery: Delivery | None = self._call(self._session.claim)
            self._was_empty = delivery is None
            if delivery is not None:
                return delivery
        return None

    def _call(self, method: Callable[[Callable[[object], None], float], None]) -> Any:
        """Wait for a method of the session. If a time limit or a signal ends the wait, requeue its task."""
        answers: deque[object] = deque()
        is_abandoned = False

        def on_done(answer: object) -> None:
            answers.append(answer)
            if is_abandoned:
                requeue()
            self._wakeups.post(lambda: None)

        def requeue() -> None:
            with suppress(IndexError):
                if isinstance(answer := answers.pop(), Delivery):
                    self._requeue(answer)

        try:
            with self._turn:
                method(on_done, CLAIM_SECONDS)
                while not answers:
                    if self._refusal is not None:
                        raise self._refusal
                    self._wakeups.run_one(2 * CLAIM_SECONDS)
        except BaseException:
            is_abandoned = True
            requeue()
            raise
        if isinstance(answers[0], BaseException):
            raise answers[0]
        return answers[0]

    def _requeue(self, delivery: Delivery) -> None:
        self._session.settle((delivery.task_id, delivery.token), REQUEUED.cause, REQUEUED.text)
        self._has_requeued = True
