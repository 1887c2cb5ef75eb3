"""The rules of schedules that clients, workers and the broker share: validation and the ids of runs."""

import re
import uuid
from functools import lru_cache

from tq.errors import BadRequest, PayloadTooLarge
from tq.messages.schedules import MISSED_POLICIES, OVERLAP_POLICIES, TEMPLATE_ID, ScheduleSpec
from tq.model.limits import SCHEDULE_BYTES_MAX
from tq.model.task import TaskSpec
from tq.schedules.templates import check_template, tasks_of
from tq.schedules.timing import Cron, Interval

PARSED_CRONS_MAX = 4_096

_DECLARED_RUNS = uuid.UUID("6f1d9a3e-6c0b-5d0e-9a53-3f5a5b1c7e42")
_NAMED_RUNS = uuid.uuid5(_DECLARED_RUNS, "schedules")
_parse_cron = lru_cache(maxsize=PARSED_CRONS_MAX)(Cron)


def timing_of(spec: ScheduleSpec, anchor_ms: int = 0) -> Cron | Interval:
    """Return the due times; an interval counts from `anchor_ms`. Raises BadRequest."""
    return _parse_cron(spec.cron, spec.tz) if spec.cron else Interval(spec.every_ms, anchor_ms)


def check_policies(overlap: str, missed: str) -> None:
    for option, value, allowed in (
        ("overlap", overlap, OVERLAP_POLICIES),
        ("missed", missed, MISSED_POLICIES),
    ):
        if value not in allowed:
            raise BadRequest(
                f'{option}: {value!r:.40} is not one of {", ".join(allowed)}; for example, {option}="skip"'
            )


def check_schedule(spec: ScheduleSpec) -> ScheduleSpec:
    """Return the schedule without its tasks' ids. Raises BadRequest or PayloadTooLarge."""
    spec = spec._replace(cron=re.sub(r"\s", " ", spec.cron))  # a crontab may separate its fields with tabs
    if bool(spec.cron) == bool(spec.every_ms):
        raise BadRequest("a schedule needs either cron, such as '0 3 * * *', or an interval, such as '30s'")
    if spec.every_ms and spec.tz != "UTC":
        raise BadRequest("tz: an interval has no time zone; for a local time, use a cron such as '0 3 * * *'")
    timing_of(spec)
    check_policies(spec.overlap, spec.missed)
    if spec.workflow:
        nodes = check_template(spec.workflow)
        for task in tasks_of(nodes):
            _check_size(task, task.task_type)
        return spec._replace(task=nodes[0].task, workflow=nodes)
    task = spec.task
    if task.schedule_at_ms or task.delay_ms or task.expires_at_ms or task.dependencies:
        raise BadRequest("a schedule's task cannot have a delay, a start or expiry time, or dependencies")
    _check_size(task, "the schedule")
    return spec._replace(task=task._replace(task_id=TEMPLATE_ID))


def _check_size(task: TaskSpec, owner: str) -> None:
    size = len(task.payload) + sum(len((key + value).encode()) for key, value in task.metadata.items())
    if size > SCHEDULE_BYTES_MAX:
        raise PayloadTooLarge(
            f"{owner}'s payload and metadata have {size} bytes, and {SCHEDULE_BYTES_MAX} is the limit;"
            " pass a reference to the data"
        )


def declared_run_id(task_type: str, queue: str, due_ms: int) -> bytes:
    """Return the id of a run of a schedule that a decorator declares.

    Workers that submit runs themselves derive the same one.
    """
    return uuid.uuid5(_DECLARED_RUNS, f"{task_type} {queue} {due_ms}").bytes


def named_run_id(name: str, due_ms: int) -> bytes:
    """Return the id of a run of a schedule that no decorated function declares."""
    return uuid.uuid5(_NAMED_RUNS, f"{name} {due_ms}").bytes
