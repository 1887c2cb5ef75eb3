"""Converts dead-lettered tasks to jobs, and decides when a stream sends one again. No I/O."""

from collections.abc import Sequence
from typing import TypeAlias

from tq.broker.stackduck.model.jobs import Job, priority_of
from tq.broker.stackduck.model.names import job_type_of
from tq.broker.stackduck.model.payloads import NormalisedJson, normalise
from tq.broker.stackduck.model.stored import FAILED
from tq.broker.stackduck.model.tasks import wrapped
from tq.model.ids import to_text
from tq.model.task import ERROR_CHARS_MAX, TaskView

Failure: TypeAlias = tuple[bytes, int]
"""Identifies a dead letter: its job's id, and when it was dead-lettered, in milliseconds."""


def dead_job_of(view: TaskView) -> Job:
    """Build the job from a view with its payload. A payload that is not JSON is wrapped."""
    return Job(
        id=to_text(view.task_id),
        job_type=job_type_of(view.task_type),
        payload=_json_of(view.payload or b""),
        status=FAILED,
        priority=priority_of(view.priority),
        retry_count=view.retry_count,
        max_retries=view.max_retries,
        error_message=view.error[:ERROR_CHARS_MAX],
        delay=view.retry.base_ms // 1000,
        scheduled_at=view.schedule_at_ms // 1000,
        started_at=view.started_ms // 1000,
        completed_at=view.ended_ms // 1000,
        created_at=view.created_ms // 1000,
        updated_at=view.updated_ms // 1000,
    )


def _json_of(payload: bytes) -> str:
    try:
        return payload.decode() if type(payload) is NormalisedJson else normalise(payload.decode())
    except ValueError:
        return wrapped(payload)


class Redelivery:
    """Decides when a stream resends the dead letters that its client has not marked as handled.

    A letter is due again `after_s` after it was sent, or after a letter sent before it was marked, if that is
    later. gRPC clients read ahead, so a slow consumer would otherwise get copies of letters it has not seen.
    """

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._due_s: dict[Failure, float] = {}
        """When each letter is due again, in the order sent."""

    def due(self, unmarked: Sequence[Failure], now_s: float) -> list[Failure]:
        """Return the letters to send now. Those missing from `unmarked` are forgotten."""
        present, has_progressed = set(unmarked), False
        for failure in list(self._due_s):
            if failure not in present:
                del self._due_s[failure]
                has_progressed = True
            elif has_progressed:
                self._due_s[failure] = now_s + self._after_s
        return [failure for failure in unmarked if self._due_s.get(failure, now_s) <= now_s]

    def record_sent(self, failure: Failure, now_s: float) -> None:
        self._due_s.pop(failure, None)
        self._due_s[failure] = now_s + self._after_s
