"""JSON representations of replies, shared by the REST API and `tq-admin`.

Timestamps are ISO 8601 UTC with milliseconds, bytes are base64, ids are UUID strings, and missing values are
null.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import lru_cache
from typing import TypeAlias

from tq import ids
from tq.messages import (
    BackedUp,
    Changed,
    Cluster,
    DeadLetterGroup,
    DeadLetters,
    Drained,
    Failure,
    Failures,
    Health,
    Latency,
    Member,
    NodeView,
    Purged,
    Queues,
    QueueStats,
    SchedulePage,
    ScheduleView,
    SearchPage,
    Series,
    Stats,
    Step,
    StepPage,
    TaskPage,
    TaskRef,
    Timings,
    Workers,
    WorkerView,
    WorkflowTree,
)
from tq.messages.flow import LimitKey, LimitOverride, Limits
from tq.parsing import format_rate
from tq.payloads import DISPLAY_BYTES_MAX, readable_result
from tq.retry import STRATEGIES, RetryPolicy
from tq.task import STATUS_OF_STATE, Attempt, Cause, TaskView
from tq.workflow import NAME_OF_ROLE

Document: TypeAlias = dict[str, object]

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001  UTC; a naive datetime formats faster
STEP_KINDS = ("step", "sleep", "call", "signal")
STEP_STATUSES = ("waiting", "done", "failed", "timed_out")
MINUTE_CACHE_SIZE = 2_048
"""Formatting the date is the slow part, and the timestamps in one reply are usually close together."""


def of_task(task: TaskView) -> Document:
    document: Document = {
        "task_id": ids.to_text(task.task_id),
        "task_type": task.task_type,
        "queue": task.queue,
        "status": task.status,
        "state_reason": task.state_reason,
        "priority": task.priority,
        "created_at": iso_timestamp(task.created_ms),
        "updated_at": iso_timestamp(task.updated_ms),
        "started_at": iso_timestamp(task.started_ms),
        "ended_at": iso_timestamp(task.ended_ms),
        "schedule_at": iso_timestamp(task.schedule_at_ms),
        "expires_at": iso_timestamp(task.expires_at_ms),
        "timeout_seconds": seconds(task.timeout_ms),
        "max_retries": task.max_retries,
        "retry_count": task.retry_count,
        "retry": of_retry(task.retry),
        "worker_id": task.worker_id or None,
        "result": base64(task.result),
        "error": task.error or None,
        "progress": None if task.progress is None else of_progress(task.progress),
        "attempts": [of_attempt(attempt) for attempt in task.attempts],
        "counters": task.counters._asdict(),
        "payload": base64(task.payload),
        "payload_bytes": _known(task.payload_bytes),
        "result_bytes": _known(task.result_bytes if task.result is None else len(task.result)),
        "dependencies": [ids.to_text(task_id) for task_id in task.dependencies],
        "unique_key": task.unique_key or None,
        "metadata": dict(task.metadata),
        "result_ttl": seconds(task.result_ttl_ms) if task.result_ttl_ms else None,
    }
    if task.arguments:
        document["arguments"] = task.arguments
    return document


def of_attempt(attempt: Attempt) -> Document:
    """`outcome` is the lower-case cause, or null while the attempt is running."""
    return {
        "number": attempt.number,
        "worker_id": attempt.worker_id,
        "started_at": iso_timestamp(attempt.started_ms),
        "ended_at": iso_timestamp(attempt.ended_ms),
        "outcome": cause_name(attempt.cause) if attempt.ended_ms else None,
        "error": attempt.error or None,
        "fencing_token": attempt.token,
    }


def of_progress(progress: tuple[int, str]) -> Document:
    return {"fraction": progress[0] / 1000, "text": progress[1]}


def of_retry(policy: RetryPolicy) -> Document:
    """A retry policy in seconds and plain factors."""
    return {
        "strategy": STRATEGIES[policy.strategy],
        "base_seconds": seconds(policy.base_ms),
        "factor": policy.factor_permille / 1000,
        "cap_seconds": seconds(policy.cap_ms),
        "jitter": policy.jitter_permille / 1000,
        "delays_seconds": [seconds(ms) for ms in policy.delays_ms],
    }


def of_submitted(task_id: bytes, state: int, created_ms: int) -> Document:
    """The id, status and creation time of a submitted or changed task."""
    return {
        "task_id": ids.to_text(task_id),
        "status": STATUS_OF_STATE[state],
        "created_at": iso_timestamp(created_ms),
    }


def of_ref(task: TaskRef) -> Document:
    return {"task_id": ids.to_text(task.task_id), "status": STATUS_OF_STATE[task.state]}


def of_page(page: TaskPage) -> Document:
    """`next_cursor` is an opaque string, or null on the last page."""
    return {
        "tasks": [of_task(task) for task in page.tasks],
        "total": page.total,
        "limit": page.limit,
        "offset": page.offset,
        "next_cursor": str(page.next_cursor) if page.next_cursor else None,
    }


def of_search(page: SearchPage) -> Document:
    """`next_cursor` is an opaque string, or null once the scan is complete."""
    return {
        "tasks": [of_task(task) for task in page.tasks],
        "scanned": page.scanned,
        "next_cursor": str(page.next_cursor) if page.next_cursor else None,
    }


def of_timings(timings: Timings) -> Document:
    types = [
        {
            **one._asdict(),
            "mean_ms": _known(one.mean_ms),
            "p50_ms": _known(one.p50_ms),
            "p99_ms": _known(one.p99_ms),
            "error_rate": one.error_rate,
        }
        for one in timings.types
    ]
    return {"task_types": types, "window_seconds": seconds(timings.window_ms)}


def of_purged(purged: Purged) -> Document:
    return {"purged": purged.purged, "more": purged.more}


def of_stats(stats: Stats) -> Document:
    fields = stats._asdict()
    for tier in _tiers(stats):
        del fields[f"depth_{tier}"]
    return {
        **fields,
        "queue_depth_by_priority": _tiers(stats),
        "queues": [of_queue(queue) for queue in stats.queues],
    }


def of_depths(stats: Stats) -> Document:
    """Pending tasks by priority tier and by queue."""
    return {
        "pending_count": stats.pending_count,
        "oldest_pending_age_ms": stats.oldest_pending_age_ms,
        "queue_depth_by_priority": _tiers(stats),
        "queues": [
            {"queue": queue.queue, "pending": queue.pending, "paused": queue.paused} for queue in stats.queues
        ],
        "omitted_queues": stats.omitted_queues,
    }


def of_queue(queue: QueueStats) -> Document:
    return {
        **queue._asdict(),
        "unserved": list(queue.unserved),
        "in_per_minute": _known(queue.in_per_minute),
        "out_per_minute": _known(queue.out_per_minute),
    }


def of_limits(limits: Limits) -> Document:
    return {
        "keys": [
            {"role": key.role, "name": key.name, "key": key.key}
            | _of_size(key)
            | {"running": key.running, "waiting": key.waiting, "holding": key.is_holding}
            for key in limits.keys
        ],
        "overrides": [of_override(override) for override in limits.overrides],
        "total_keys": limits.total_keys,
    }


def of_override(override: LimitOverride) -> Document:
    return {"scope": override.scope, "name": override.name} | _of_size(override)


def _of_size(limit: LimitKey | LimitOverride) -> Document:
    return {
        "concurrency": limit.concurrency or None,
        "rate": format_rate(limit.rate_count, limit.rate_period_ms) if limit.rate_count else None,
        "burst": limit.rate_burst if limit.rate_count else None,
    }


def of_queues(queues: Queues) -> Document:
    """Queues with their task types."""
    return {
        "queues": [
            {**of_queue(queue.stats), "task_types": [one._asdict() for one in queue.task_types]}
            for queue in queues.queues
        ],
        "omitted_queues": queues.omitted_queues,
    }


def of_series(series: Series) -> Document:
    """The last hour in arrays of numbers, oldest first; null = not known."""
    return {
        "now": iso_timestamp(series.now_ms),
        "start": iso_timestamp(series.start_ms),
        "step_seconds": 60,
        "submitted": [_known(number) for number in series.submitted],
        "completed": [_known(number) for number in series.completed],
        "failed": [_known(number) for number in series.failed],
        "depth": {tier: [_known(number) for number in getattr(series, tier)] for tier in _TIERS},
        "latency": _latency(series.latency),
    }


def of_latest(series: Series) -> Document:
    """The current minute of a series, as sent with each stats event."""
    minutes = len(series.submitted)
    return {
        "minute": {
            "at": iso_timestamp(series.start_ms + (minutes - 1) * 60_000),
            "submitted": _known(series.submitted[-1]),
            "completed": _known(series.completed[-1]),
            "failed": _known(series.failed[-1]),
            "depth": {tier: _known(getattr(series, tier)[-1]) for tier in _TIERS},
        },
        "latency": _latency(series.latency),
    }


def of_failures(failures: Failures) -> Document:
    return {"failures": [_failure(failure) for failure in failures.failures]}


def of_dead_letters(found: DeadLetters) -> Document:
    """`complete` is true once every dead letter has been scanned."""
    return {
        "groups": [_group(group) for group in found.groups],
        "total": found.total,
        "scanned": found.scanned,
        "complete": found.scanned >= found.total,
    }


def of_changed(changed: Changed) -> Document:
    """`next_cursor` is an opaque string, or null after the last step."""
    return {
        "done": changed.done,
        "skipped": changed.skipped,
        "next_cursor": str(changed.next_cursor) if changed.next_cursor else None,
    }


def of_drained(worker: str, drained: Drained) -> Document:
    sessions = [ids.to_text(session_id) for session_id in drained.session_ids]
    return {"worker": worker, "sessions": sessions, "status": "draining"}


def of_workers(workers: Workers) -> Document:
    return {"workers": [of_worker(worker) for worker in workers.workers]}


def of_worker(worker: WorkerView) -> Document:
    return {
        "worker_id": worker.worker_id,
        "session_id": ids.to_text(worker.session_id),
        "host": worker.host,
        "pid": worker.pid,
        "version": worker.version,
        "status": worker.status,
        "capacity": worker.capacity,
        "queues": list(worker.queues),
        "task_types": list(worker.task_types),
        "tasks": [ids.to_text(task_id) for task_id in worker.task_ids],
        "cpu_percent": worker.cpu_percent,
        "memory_bytes": worker.memory_bytes,
        "last_heartbeat": iso_timestamp(worker.last_heartbeat_ms),
        "connected_at": iso_timestamp(worker.connected_ms),
    }


def of_schedules(page: SchedulePage) -> Document:
    schedules = [of_schedule(view) for view in page.schedules]
    return {"schedules": schedules, "total": page.total, "next_start": page.next_start or None}


def of_schedule(view: ScheduleView) -> Document:
    runs = [
        {
            "task_id": ids.to_text(run.task_id),
            "due_at": iso_timestamp(run.due_ms),
            "status": STATUS_OF_STATE.get(run.state),
        }
        for run in view.runs
    ]
    return {
        "name": view.name,
        "task_type": view.task_type,
        "queue": view.queue,
        "cron": view.cron or None,
        "tz": view.tz,
        "every_seconds": seconds(view.every_ms) or None,
        "overlap": view.overlap,
        "missed": view.missed,
        "paused": view.paused,
        "declared": view.declared,
        "next_run_at": iso_timestamp(view.next_run_ms),
        "last_run_at": runs[0]["due_at"] if runs else None,
        "runs": runs,
    }


def of_workflow(tree: WorkflowTree) -> Document:
    return {"nodes": [_node(node, parent_id) for node, parent_id in with_parents(tree)]}


def with_parents(tree: WorkflowTree) -> Iterator[tuple[NodeView, bytes | None]]:
    """Yield each node with the id of its chain, group or caller."""
    path = [tree.parent_id]
    for node in tree.nodes:
        yield node, path[node.depth]
        path[node.depth + 1 :] = [node.task_id]


def of_steps(page: StepPage, offset: int) -> Document:
    """`next_offset` is null on the last page."""
    steps, next_offset = decodable_steps(page, offset)
    return {"steps": [of_step(step) for step in steps], "total": page.total, "next_offset": next_offset}


def decodable_steps(page: StepPage, offset: int) -> tuple[list[Step], int | None]:
    """Cut a page once it has DISPLAY_BYTES_MAX of values to decode. Returns it and the next offset."""
    steps, size = [], 0
    for step in page.steps:
        steps.append(step)
        size += len(step.value or b"")
        if size >= DISPLAY_BYTES_MAX:
            break
    end = offset + len(steps)
    return steps, end if end < page.total else None


def of_step(step: Step) -> Document:
    readable = readable_result(step.value or b"", is_call=True)
    return {
        "kind": STEP_KINDS[step.kind],
        "name": step.name,
        "occurrence": step.occurrence,
        "status": STEP_STATUSES[step.state],
        "awaited": step.is_awaited,
        "created_at": iso_timestamp(step.created_ms),
        "ended_at": iso_timestamp(step.ended_ms),
        "due_at": iso_timestamp(step.due_ms),
        "child_id": _optional_id(step.child_id),
        "error": step.error or None,
        "value_bytes": _known(step.value_bytes),
        "value_base64": base64(step.value),
        "value_decoded": readable._asdict() if readable else None,
    }


def of_cluster(cluster: Cluster) -> Document:
    return {"leader": cluster.leader or None, "members": [of_member(member) for member in cluster.members]}


def of_member(member: Member) -> Document:
    return {
        **member._asdict(),
        "snapshot_age_ms": member.snapshot_age_ms if member.snapshot_age_ms >= 0 else None,
    }


def of_health(health: Health) -> Document:
    return {**health._asdict(), "leader": health.leader or None, "problems": list(health.problems)}


def of_backup(backup: BackedUp) -> Document:
    return backup._asdict()


def iso_timestamp(ms: int) -> str | None:
    """Format epoch milliseconds as ISO 8601. Returns None for 0 and for years after 9999."""
    if not ms:
        return None
    minutes, rest = divmod(ms, 60_000)
    try:
        return f"{_minute(minutes)}:{rest // 1000:02}.{rest % 1000:03}Z"
    except OverflowError:
        return None


def base64(data: bytes | None) -> str | None:
    return None if data is None else b64encode(data).decode()


def seconds(ms: int) -> int | float:
    """Convert to seconds, as an int where that is exact."""
    return ms // 1000 if ms % 1000 == 0 else ms / 1000


def cause_name(cause: int) -> str:
    """Return the lower-case name of a cause, or its number if it is unknown."""
    try:
        return Cause(cause).name.lower()
    except ValueError:
        return str(cause)


@lru_cache(maxsize=MINUTE_CACHE_SIZE)
def _minute(minutes: int) -> str:
    """Raises OverflowError for years after 9999."""
    return (_EPOCH + timedelta(minutes=minutes)).isoformat(timespec="minutes")


def _node(node: NodeView, parent_id: bytes | None) -> Document:
    return {
        "task_id": ids.to_text(node.task_id),
        "parent_id": _optional_id(parent_id),
        "depth": node.depth,
        "role": NAME_OF_ROLE[node.role],
        "task_type": node.task_type,
        "status": STATUS_OF_STATE[node.state],
        "state_reason": node.state_reason,
        "members": node.members,
        "done": node.done,
        "total": node.total,
        "failed_task_id": _optional_id(node.failed_id),
        "steps": node.steps,
        "step_name": node.step_name or None,
        "started_at": iso_timestamp(node.started_ms),
        "ended_at": iso_timestamp(node.ended_ms),
    }


def _optional_id(task_id: bytes | None) -> str | None:
    return ids.to_text(task_id) if task_id else None


def _failure(failure: Failure) -> Document:
    return {
        "at": iso_timestamp(failure.at_ms),
        "task_id": ids.to_text(failure.task_id),
        "task_type": failure.task_type,
        "queue": failure.queue,
        "status": STATUS_OF_STATE[failure.state],
        "attempt": failure.attempt,
        "worker_id": failure.worker_id or None,
        "outcome": cause_name(failure.cause) if failure.cause >= 0 else "dependency",
        "error": failure.error or None,
    }


def _group(group: DeadLetterGroup) -> Document:
    return {
        "fingerprint": group.fingerprint,
        "task_type": group.task_type,
        "queue": group.queue,
        "error": group.error,
        "location": group.location or None,
        "count": group.tasks,
        "first_seen": iso_timestamp(group.first_ms),
        "last_seen": iso_timestamp(group.last_ms),
        "sample_task_id": ids.to_text(group.task_id),
    }


def _latency(latency: Latency) -> Document:
    return {
        "window_seconds": seconds(latency.window_ms),
        "queue_wait_ms": {"p50": _known(latency.wait_p50_ms), "p99": _known(latency.wait_p99_ms)},
        "run_ms": {"p50": _known(latency.run_p50_ms), "p99": _known(latency.run_p99_ms)},
    }


def _known(number: int) -> int | None:
    return None if number < 0 else number


_TIERS = ("high", "normal", "low")


def _tiers(stats: Stats) -> Document:
    return {"high": stats.depth_high, "normal": stats.depth_normal, "low": stats.depth_low}
