"""Decides when and how the lease of a received message is settled."""

from __future__ import annotations

from typing import Any, Protocol

from tq.integrations.celery.leases.outcomes import ACKNOWLEDGED, REJECTED, REQUEUED, Outcome
from tq.messages import Delivery


class LeaseOwner(Protocol):
    def on_early_start(self, lease: Lease) -> None: ...

    def settle(self, lease: Lease, outcome: Outcome) -> None:
        """May be called again, from any thread; only the first call counts."""


class Lease:
    """It is settled once it is acknowledged or rejected and nothing holds it.

    Celery may acknowledge before the task runs, so its request holds the lease until the outcome is known.
    """

    def __init__(self, owner: LeaseOwner, delivery: Delivery) -> None:
        self.delivery = delivery
        self.key = (delivery.task_id, delivery.token)
        self.celery_id = ""
        self.request: Any = None
        """The Celery request that holds the lease."""
        self.is_delivering = False
        self.is_cancelled = False
        self.is_stale = False
        """The broker has given the task to another worker."""
        self.was_lost = False
        """An earlier attempt started the task and must not be repeated."""
        self.has_start_record = False
        self.outcome: Outcome | None = None
        self.acknowledgement: Outcome | None = None
        """ACKNOWLEDGED or REJECTED, which applies if there is no outcome."""
        self._owner = owner

    def record(self, outcome: Outcome) -> None:
        """Set the outcome. The first one wins."""
        self.outcome = self.outcome or outcome

    def acknowledge(self) -> None:
        self._set_acknowledgement(ACKNOWLEDGED)

    def reject(self, *, requeue: bool) -> None:
        if requeue:
            self.outcome = REQUEUED
        self._set_acknowledgement(REJECTED)

    def start_once(self) -> None:
        """Note that the task has started and must not be started again."""
        self.has_start_record = True
        self._owner.on_early_start(self)

    def release(self) -> None:
        """End the request's hold."""
        self.request = None
        self.settle_if_due()

    def settle_if_due(self) -> None:
        if self.acknowledgement and self.request is None and not self.is_delivering:
            outcome = self.outcome or self.acknowledgement
            # With early acknowledgement, Celery ignores a request to requeue.
            is_refused = outcome is REQUEUED and self.acknowledgement is ACKNOWLEDGED
            self._owner.settle(self, REJECTED if is_refused else outcome)

    def _set_acknowledgement(self, acknowledgement: Outcome) -> None:
        self.acknowledgement = acknowledgement
        self.settle_if_due()
