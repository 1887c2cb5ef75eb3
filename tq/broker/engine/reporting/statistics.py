"""Builds broker, queue and worker statistics. Work that grows with the number of kinds runs in slices."""

from __future__ import annotations

from collections.abc import Mapping

from tq.broker.engine.reporting.slices import Job, visit
from tq.broker.machine.finalize import MINUTE_MS
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.sessions import Session
from tq.broker.machine.state import MachineState
from tq.broker.sessions.registry import WorkerRegistry
from tq.messages import Queues, QueueStats, QueueView, Stats, TypeStats, Workers, WorkerView
from tq.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    RETRYING,
    SCHEDULED,
)

HOUR_MINUTES = 60
QUEUES_SHOWN_MAX = 5_000
"""Queues per reply, which bounds the time to encode it."""
TYPES_SHOWN_MAX = 100
"""Task types listed per queue."""
_UNKNOWN = (-1, -1)


def build_stats(
    state: MachineState,
    *,
    now_ms: int,
    worker_count: int,
    durability: str,
    rates: Mapping[str, tuple[int, int]],
) -> Job[Stats]:
    """now_ms: the entry clock. rates: queue -> (submitted, finished) per minute."""
    queues: list[QueueStats] = []
    ages = [0]
    names, omitted = yield from _select_queues(state, after="")
    yield from visit(
        names, lambda some: queues.extend(_queue_stats(state, name, now_ms, rates) for name in some)
    )
    yield from visit(
        state.kinds.values(),
        lambda some: ages.append(max([oldest_age_ms(kind, now_ms) for kind in some], default=0)),
    )
    totals = state.totals
    since = now_ms // MINUTE_MS - HOUR_MINUTES
    minutes = [counts for minute, counts in state.meter.items() if minute > since]
    completed = sum(counts.completed for counts in minutes)
    low, normal, high = state.tiers
    return Stats(
        pending_count=totals[PENDING],
        in_progress_count=totals[IN_PROGRESS],
        scheduled_count=totals[SCHEDULED],
        blocked_count=totals[BLOCKED],
        retrying_count=totals[RETRYING],
        completed_count=totals[COMPLETED],
        dead_letter_count=totals[DEAD_LETTER],
        cancelled_count=totals[CANCELLED],
        expired_count=totals[EXPIRED],
        completed_last_hour=completed,
        failed_last_hour=sum(counts.failed for counts in minutes),
        worker_count=worker_count,
        avg_processing_time_ms=sum(counts.run_ms for counts in minutes) // completed if completed else 0,
        oldest_pending_age_ms=max(ages),
        depth_high=high,
        depth_normal=normal,
        depth_low=low,
        queues=tuple(queues),
        durability=durability,
        omitted_queues=omitted,
    )


def _select_queues(state: MachineState, *, after: str) -> Job[tuple[list[str], int]]:
    """Return the first QUEUES_SHOWN_MAX names that sort after `after`, and the number of later ones."""
    page: list[str] = []
    total = 0

    def add(names: list[str]) -> None:
        nonlocal total
        names = [name for name in names if name > after]
        total += len(names)
        page.extend(names)
        page.sort()
        del page[QUEUES_SHOWN_MAX:]

    paused: dict[str, None] = {}

    def add_paused(names: list[str]) -> None:
        paused.update(dict.fromkeys(names))
        add(names)

    # A paused queue is listed even if it has no kind.
    yield from visit(state.pauses, add_paused)
    yield from visit(state.kinds_by_queue, lambda names: add([name for name in names if name not in paused]))
    return page, total - len(page)


def _queue_stats(
    state: MachineState, queue: str, now_ms: int, rates: Mapping[str, tuple[int, int]]
) -> QueueStats:
    kinds = state.find_kinds(queue, "")
    in_per_minute, out_per_minute = rates.get(queue, _UNKNOWN)
    counts = [sum(of_state) for of_state in zip(*[kind.counts for kind in kinds], strict=True)] or [0] * 10
    pause = state.pauses.get(queue)
    return QueueStats(
        queue=queue,
        pending=counts[PENDING],
        in_progress=counts[IN_PROGRESS],
        scheduled=counts[SCHEDULED],
        blocked=counts[BLOCKED],
        retrying=counts[RETRYING],
        dead_letter=counts[DEAD_LETTER],
        oldest_pending_age_ms=max((oldest_age_ms(kind, now_ms) for kind in kinds), default=0),
        paused=pause is not None,
        paused_reason=pause.reason if pause is not None else "",
        unserved=tuple(kind.task_type for kind in kinds if kind.counts[PENDING] and not kind.groups),
        in_per_minute=in_per_minute,
        out_per_minute=out_per_minute,
    )


def build_queue_list(
    state: MachineState, *, after: str, now_ms: int, rates: Mapping[str, tuple[int, int]]
) -> Job[Queues]:
    """List a page of queues with their task types and worker counts."""
    queues: list[QueueView] = []

    def add(names: list[str]) -> None:
        for name in names:
            types = [
                TypeStats(
                    kind.task_type, kind.counts[PENDING], sum(len(group.members) for group in kind.groups)
                )
                for kind in state.kinds_by_queue.get(name, ())
            ]
            types.sort(key=lambda one: (-one.pending, one.task_type))
            queues.append(QueueView(_queue_stats(state, name, now_ms, rates), tuple(types[:TYPES_SHOWN_MAX])))

    names, omitted = yield from _select_queues(state, after=after)
    yield from visit(names, add)
    return Queues(tuple(queues), omitted)


def oldest_age_ms(kind: ReadyQueue, now_ms: int) -> int:
    """Return the age of the oldest task at the front of any priority."""
    # Avoid a call per priority: 100 kinds can have 25,600 of them, and this runs every second.
    since = [bucket[0].updated_ms for bucket in kind.buckets.values() if bucket]
    since += [heap[0][1].updated_ms for heap in kind.requeued.values()]
    if kind.keyed:
        since.append(next(iter(kind.keyed.values())).task.updated_ms)
    return max(now_ms - min(since), 0) if since else 0


def build_worker_list(state: MachineState, registry: WorkerRegistry) -> Workers:
    return Workers(tuple(_worker_view(session, registry) for session in state.sessions.values()))


def _worker_view(session: Session, registry: WorkerRegistry) -> WorkerView:
    presence = registry.presence(session.session_id)
    if presence is None or presence.peer is None:
        status = "disconnected"
    else:
        status = "active" if session.slots else "draining"
    return WorkerView(
        worker_id=session.worker_id,
        session_id=session.session_id,
        host=session.host,
        pid=session.pid,
        version=session.version,
        status=status,
        capacity=session.capacity,
        queues=session.queues,
        task_types=session.task_types or ("*",),
        task_ids=tuple(session.held),
        cpu_percent=presence.heartbeat.cpu_percent if presence else 0,
        memory_bytes=presence.heartbeat.memory_bytes if presence else 0,
        last_heartbeat_ms=presence.last_seen_wall_ms if presence else 0,
        connected_ms=presence.connected_ms if presence else 0,
    )
