"""Decides when and how the lease of a received message is settled."""

from collections.abc import Callable
from itertools import count
from typing import Any, Protocol

from tq.integrations.celery.leases.outcomes import ACKNOWLEDGED, REJECTED, REQUEUED, Outcome
from tq.messages import Delivery

_numbers = count()


class LeaseOwner(Protocol):
    def on_early_start(self, lease: Lease) -> None: ...

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        """Report a lease's outcome. May be called again, from any thread; only the first call counts."""


class Lease:
    """The lease of one message that Celery has received.

    It is settled once it is acknowledged or rejected and nothing holds it.

    Celery may acknowledge before the task runs, so a running request holds the lease until its outcome is
    known. A request that is run in any other way holds nothing, and its acknowledgement settles it.
    """

    def __init__(
        self, owner: LeaseOwner, delivery: Delivery, on_start: Callable[[], object] = lambda: None
    ) -> None:
        self.delivery = delivery
        self.key = (delivery.task_id, delivery.token)
        self.number = next(_numbers)
        """A number that increases in the order of delivery."""
        self.celery_id = ""
        self.request: Any = None
        """The Celery request, until it has ended."""
        self.will_report = True
        """Whether the code that starts the request will also report its outcome."""
        self.is_delivering = False
        self.is_running = False
        self.is_ending = False
        """Whether Celery is handling the outcome, and so may acknowledge before that is recorded."""
        self.is_cancelled = False
        self.is_stale = False
        """Whether the broker has given the task to another worker."""
        self.was_lost = False
        """Whether an earlier attempt started the task and was lost, so that it must not run again."""
        self.has_start_record = False
        self.outcome: Outcome | None = None
        self.acknowledgement: Outcome | None = None
        """ACKNOWLEDGED or REJECTED, which applies if there is no outcome."""
        self._owner = owner
        self._on_start = on_start

    def record(self, outcome: Outcome) -> None:
        """Set the outcome. The first one wins."""
        self.outcome = self.outcome or outcome

    def acknowledge(self) -> None:
        if self.is_running:
            self._start_once()
        self._set_acknowledgement(ACKNOWLEDGED)

    def reject(self, *, requeue: bool) -> None:
        if requeue:
            self.outcome = REQUEUED
        self._set_acknowledgement(REJECTED)

    def start(self, *, is_once: bool) -> None:
        """Note that the task has started. With `is_once`, it must not be started again."""
        self._on_start()
        self.is_running = self.will_report
        if is_once and self.is_running:
            self._start_once()

    def begin_ending(self) -> None:
        self.is_ending, self.is_running = True, False

    def release(self) -> None:
        """Note that the Celery request has ended, so that the lease can be settled once it is
        acknowledged.
        """
        self.request = None
        self.is_running = self.is_ending = False
        self.settle_if_due()

    def settle_if_due(self) -> None:
        if self.acknowledgement and not (self.is_delivering or self.is_running or self.is_ending):
            outcome = self.outcome or self.acknowledgement
            # With early acknowledgement, Celery ignores a request to requeue.
            is_refused = outcome is REQUEUED and self.acknowledgement is ACKNOWLEDGED
            self._owner.settle(self, REJECTED if is_refused else outcome)

    def _start_once(self) -> None:
        if not self.has_start_record:
            self.has_start_record = True
            self._owner.on_early_start(self)

    def _set_acknowledgement(self, acknowledgement: Outcome) -> None:
        self.acknowledgement = acknowledgement
        self.settle_if_due()
