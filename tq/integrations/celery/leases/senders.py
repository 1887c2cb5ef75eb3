"""Tells the processes of Celery's own pools which lease a task runs under.

With it, the task's sends may exceed the limits on waiting tasks a little.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import current_app

from tq.client.allowance import FIND_SENDER
from tq.messages import Delivery, Sender

LEASE_PROPERTY = "tq_lease"
"""The message property that holds the lease.

Unlike a header or the delivery's details, a property is not copied to the message of a retry.
"""


def note_lease(request: Any, delivery: Delivery) -> None:
    """Add the lease to a request that is about to be passed to the pool."""
    request.request_dict["properties"][LEASE_PROPERTY] = f"{delivery.task_id.hex()}:{delivery.token}"


@contextmanager
def sending_as_current_task() -> Iterator[None]:
    """Let sends in this block that hit a full queue be repeated in the name of the running Celery task.

    A running task's sends may exceed the limits on waiting tasks a little.
    """
    token = FIND_SENDER.set(_current_sender)
    try:
        yield
    finally:
        FIND_SENDER.reset(token)


def _current_sender() -> Sender | None:
    task = current_app.current_worker_task
    properties = None if task is None else task.request.properties
    if not properties or LEASE_PROPERTY not in properties:
        return None
    task_id, _, token = properties[LEASE_PROPERTY].partition(":")
    return Sender(bytes.fromhex(task_id), int(token))
