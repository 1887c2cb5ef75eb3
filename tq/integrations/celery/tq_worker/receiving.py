"""Turns a message into a Celery request, as Celery's consumer and default strategy do."""

import logging
from typing import Any, NamedTuple

from celery import signals
from celery.exceptions import InvalidTaskError, NotRegistered
from celery.utils.imports import symbol_by_name
from celery.worker import strategy
from celery.worker.request import Request

from tq.integrations.celery.leases.lease import Lease
from tq.integrations.celery.tq_worker.node import Node

log = logging.getLogger("tq.celery")


class LeaseChannel:
    """What a message's `ack`, `reject` and `requeue` need of a channel. The delivery tag is the lease."""

    no_ack_consumers = None

    def basic_ack(self, delivery_tag: Lease, multiple: bool = False) -> None:
        delivery_tag.acknowledge()

    def basic_reject(self, delivery_tag: Lease, requeue: bool = False) -> None:
        delivery_tag.reject(requeue=requeue)


class Parsed(NamedTuple):
    """A message in the form of task protocol 2."""

    body: Any
    headers: dict[str, Any]
    is_decoded: bool


def parse(node: Node, message: Any) -> Parsed:
    """Decode a task's message.

    Raises InvalidTaskError if it is not a task, and anything if it cannot be decoded.
    """
    message.accept = node.accepted_content
    if message.errors:
        raise message.errors[0][1]
    payload = message.payload
    if "task" not in message.headers:
        if not isinstance(payload, dict) or "task" not in payload:
            raise InvalidTaskError("the message is not a Celery task")
        return Parsed(*strategy.proto1_to_proto2(message, payload)[:3])
    if isinstance(payload, dict):
        return Parsed(*strategy.hybrid_to_proto2(message, payload)[:3])
    return Parsed(message.body, message.headers, False)


def find_task(node: Node, message: Any, parsed: Parsed) -> Any:
    """Return the Celery task of a message. Raises NotRegistered, after reporting it as Celery does."""
    name, celery_id = parsed.headers["task"], parsed.headers["id"]
    if name in node.app.tasks:
        return node.app.tasks[name]
    error = NotRegistered(name)
    node.app.backend.mark_as_failure(celery_id, error)
    node.event_dispatcher.send("task-failed", uuid=celery_id, exception=f"NotRegistered({name!r})")
    signals.task_unknown.send(node, message=message, exc=error, name=name, id=celery_id)
    raise error


def build_request(node: Node, message: Any, parsed: Parsed, **callbacks: Any) -> Any:
    task = node.app.tasks[parsed.headers["task"]]
    return symbol_by_name(task.Request)(
        message,
        hostname=node.hostname,
        eventer=node.event_dispatcher,
        app=node.app,
        task=task,
        body=parsed.body,
        headers=parsed.headers,
        decoded=parsed.is_decoded,
        **callbacks,
    )


def check_request_classes(node: Node) -> None:
    """Warn about each task whose Request class overrides a method that only Celery's pools can serve."""
    for task in list(node.app.tasks.values()):
        try:
            request_class = symbol_by_name(task.Request)
        except (ImportError, AttributeError, ValueError) as error:
            log.warning("cannot import the Request class of the task %s: %s", task.name, error)
            continue
        if getattr(request_class, "execute_using_pool", None) is not Request.execute_using_pool:
            log.warning(
                "tq-worker does not call %s.execute_using_pool for the task %s; move its work to on_accepted",
                request_class.__qualname__,
                task.name,
            )


def announce_receipt(node: Node, request: Any) -> None:
    signals.task_received.send(sender=node, request=request)
    if "task" in node.event_dispatcher.groups:
        request.send_event(
            "task-received",
            name=request.name,
            args=request.argsrepr,
            kwargs=request.kwargsrepr,
            root_id=request.root_id,
            parent_id=request.parent_id,
            retries=request.request_dict.get("retries", 0),
            eta=request.eta and request.eta.isoformat(),
            expires=request.expires and request.expires.isoformat(),
        )
