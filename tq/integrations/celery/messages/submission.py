"""Submits a kombu message as a tq task."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from math import ceil
from typing import Any, cast

from tq import BadRequest, Client, PermissionDenied, TaskNotFound
from tq.integrations.celery.messages.envelope import Envelope, encode
from tq.integrations.celery.messages.lookup import UNFINISHED, record_latest
from tq.messages import Submit, Submitted
from tq.model import ids
from tq.model.task import DEFAULT_PRIORITY, PRIORITY_MAX, TIMEOUT_MS_MAX, TaskSpec

SUBMIT_SECONDS = 10.0
"""Deadline of one try, which outlasts an election. By default Celery tries four times."""
ONCE_TTL_MS = 3_600_000
"""How long the broker remembers a finished task that was sent under `submit_once`."""
UNNAMED_TYPE = "kombu.message"
"""The task type of a message without a `task` header."""


@dataclass
class _OnceScope:
    name: str
    count: int = 0


_ONCE: ContextVar[_OnceScope | None] = ContextVar("tq_celery_once", default=None)


@contextmanager
def submit_once(name: str) -> Iterator[None]:
    """Deduplicate the tasks sent in this block against any other run of a block with the same name."""
    token = _ONCE.set(_OnceScope(name))
    try:
        yield
    finally:
        _ONCE.reset(token)


def once_name() -> str | None:
    """The name of the enclosing `submit_once` block."""
    scope = _ONCE.get()
    return scope.name if scope else None


def submit(client: Client, envelope: Envelope, queue: str, *, is_high_first: bool) -> None:
    """Return once the task is durable. Calling it again with the same envelope adds no second task."""
    headers = envelope.headers
    unique_key = _unique_key(headers.get("id"), queue)
    spec = TaskSpec(
        b"",
        str(headers.get("task") or UNNAMED_TYPE),
        encode(envelope),
        queue,
        _priority(envelope.properties.get("priority"), is_high_first),
        schedule_at_ms=eta_ms(headers),
        timeout_ms=TIMEOUT_MS_MAX,  # Celery enforces its own time limits and retries
        max_retries=0,
        unique_key=unique_key,
        unique_ttl_ms=ONCE_TTL_MS if unique_key else 0,
    )
    task_id = _own_id(headers)
    celery_id = str(headers.get("id") or "")
    if task_id is None or not _submit_as(client, spec._replace(task_id=task_id)):
        metadata = {"celery_id": celery_id} if celery_id else {}
        spec = spec._replace(task_id=_derived_id(envelope.nonce, queue), metadata=metadata)
        (submitted_id,) = client.submit_tasks([spec], call_timeout=SUBMIT_SECONDS)
        if celery_id:
            record_latest(client, celery_id, submitted_id, spec.schedule_at_ms)
    if celery_id and not headers.get("ignore_result"):
        UNFINISHED.add(client, celery_id)


def eta_ms(headers: dict[str, Any]) -> int:
    """Return the `eta` header in epoch milliseconds, or 0 if it is absent or for the worker to reject."""
    if eta := headers.get("eta"):
        with suppress(TypeError, ValueError, OverflowError):
            moment = datetime.fromisoformat(eta)
            moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)  # as Celery's worker reads it
            return max(0, ceil(moment.timestamp() * 1000))
    return 0


def _submit_as(client: Client, spec: TaskSpec) -> bool:
    """Submit under the Celery id. Return False if a different message has already used that id."""
    reply = cast(Submitted, client.call(Submit((spec,)), call_timeout=SUBMIT_SECONDS))
    if not reply.existing or reply.existing[0].task_id != spec.task_id:
        return True
    if spec.unique_key:
        return False  # the key decides, in the second submit
    try:
        found = client.get_task(ids.to_text(spec.task_id), with_payload=True, call_timeout=SUBMIT_SECONDS)
    except PermissionDenied, TaskNotFound:
        return False  # a duplicate is better than a loss
    return found.payload == spec.payload


def _own_id(headers: dict[str, Any]) -> bytes | None:
    """Return the Celery id as a tq id, unless it is not a UUID or is known to be in use."""
    if headers.get("retries") or not isinstance(text := headers.get("id"), str):
        return None
    try:
        return ids.from_text(text)
    except BadRequest:
        return None


def _derived_id(nonce: str, queue: str) -> bytes:
    """Return a UUIDv7 that is the same for every try of this publish to this queue."""
    return ids.from_text(nonce)[:9] + sha256(f"{nonce}{queue}".encode()).digest()[:7]


def _unique_key(celery_id: object, queue: str) -> str:
    scope = _ONCE.get()
    if scope is None:
        return ""
    scope.count += 1
    return "celery:" + sha256(f"{scope.name}:{scope.count}:{celery_id}:{queue}".encode()).hexdigest()[:32]


def _priority(priority: Any, is_high_first: bool) -> int:
    try:
        offset = int(priority or 0)
    except TypeError, ValueError:
        offset = 0
    return min(max(DEFAULT_PRIORITY + (offset if is_high_first else -offset), 0), PRIORITY_MAX)
