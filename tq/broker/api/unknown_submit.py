"""A submit that may have happened names its tasks: who left their ids to the broker could neither look nor repeat it."""

from __future__ import annotations

from tq.errors import OutcomeUnknown, TqError
from tq.ids import to_text
from tq.verbs import Submit


def with_task_ids(error: TqError, verb: object) -> TqError:
    """What a door tells of this error of this verb. A copy: one error answers everybody who shared an entry."""
    if not isinstance(error, OutcomeUnknown) or not isinstance(verb, Submit):
        return error
    told = OutcomeUnknown(error.text, retry_after_ms=error.retry_after_ms, leader=error.leader)
    told.task_ids = tuple(to_text(task.task_id) for task in verb.tasks)
    return told
