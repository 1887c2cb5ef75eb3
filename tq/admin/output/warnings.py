"""What needs an operator's attention although the broker is healthy. The dashboard shows the same."""

from collections.abc import Iterator

from tq.admin.output.humanize import duration, number
from tq.messages import HeldWorker, Stats

OLD_MS = 60_000
SHOWN_MAX = 8
"""Unserved types, and paused queues, that are named. The rest are counted."""


def warnings_of(stats: Stats) -> Iterator[str]:
    yield from _capped(list(map(describe_held, stats.held_workers)), "held workers")
    if stats.worker_count:
        unserved = [f"{name} on queue {queue.queue}" for queue in stats.queues for name in queue.unserved]
        yield from _capped([f"no connected worker serves {each}" for each in unserved], "unserved types")
    elif stats.pending_count:
        yield f"{_count(stats.pending_count, 'pending task')}, and no worker is connected"
    if stats.parked_count:
        parked = _count(stats.parked_count, "parked task")
        yield f"{parked}, because of the workers' code or object store; see `tq-admin list --parked`"
    if stats.exhausted_count:
        exhausted = _count(stats.exhausted_count, "failed task")
        yield f"{exhausted} parked until `tq-admin retry --parked`; see `tq-admin list --parked`"
    if stats.workers_needing_slots:
        yield slots_advice(stats.workers_needing_slots)
    paused = [
        f"queue {queue.queue} is paused{queue.paused_reason and f' ({queue.paused_reason})'}"
        f" with {_count(queue.pending, 'pending task')}"
        for queue in stats.queues
        if queue.paused and queue.pending
    ]
    yield from _capped(paused, "paused queues")
    if stats.pending_count and stats.oldest_pending_age_ms > OLD_MS:
        yield f"the oldest pending task has waited for {duration(stats.oldest_pending_age_ms)}"
    if (root_causes := stats.dead_letter_count - stats.propagated_count) > 0:
        yield f"{_count(root_causes, 'dead letter')} to review; see `tq-admin dead-letters`"


def describe_held(worker: HeldWorker) -> str:
    return (
        f"worker {worker.worker_id} is held, because it fails {', '.join(worker.task_types)}"
        f" and others do not: {worker.error}; repair or restart it"
    )


def slots_advice(count: int) -> str:
    """count: the workers that need more slots."""
    workers, them = ("1 worker has", "it") if count == 1 else (f"{number(count)} workers have", "them")
    remedy = f"start {them} with a higher --concurrency, or none"
    return f"{workers} full slots and an idle CPU while tasks wait; {remedy}"


def _capped(lines: list[str], what: str) -> Iterator[str]:
    yield from lines[:SHOWN_MAX]
    if len(lines) > SHOWN_MAX:
        yield f"{what} not shown: {number(len(lines) - SHOWN_MAX)}; see `tq-admin stats`"


def _count(count: int, noun: str) -> str:
    return f"{number(count)} {noun}{'' if count == 1 else 's'}"
