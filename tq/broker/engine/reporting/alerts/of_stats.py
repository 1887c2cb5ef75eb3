"""The alerts that follow from the statistics, on any backend."""

from collections.abc import Iterator

from tq.broker.engine.reporting.alerts.kinds import MINUTE_MS, alert, counted, span
from tq.messages import Alert, Stats
from tq.messages.alerts import slots_advice

OLD_MS = MINUTE_MS


def alerts_of_stats(stats: Stats) -> Iterator[Alert]:
    for worker in stats.held_workers:
        yield alert("worker_held", worker.describe(), worker.worker_id)
    if stats.pending_count and not stats.worker_count:
        yield alert(
            "no_workers", f"{counted(stats.pending_count, 'pending task')}, and no worker is connected"
        )
    for queue in stats.queues:
        for task_type in queue.unserved if stats.worker_count else ():
            text = f"no connected worker serves {task_type} on queue {queue.queue}"
            yield alert("type_unserved", text, f"{queue.queue} {task_type}")
        if queue.paused:
            reason = queue.paused_reason and f" ({queue.paused_reason})"
            tasks = counted(queue.pending, "pending task")
            yield alert("queue_paused", f"queue {queue.queue} is paused{reason} with {tasks}", queue.queue)
    if stats.parked_count:
        text = f"{counted(stats.parked_count, 'parked task')}, because of the workers' code or object store"
        yield alert("tasks_parked", f"{text}; see `tq-admin list --parked`")
    if stats.exhausted_count:
        text = f"{counted(stats.exhausted_count, 'failed task')} parked until `tq-admin retry --parked`"
        yield alert("tasks_exhausted", f"{text}; see `tq-admin list --parked`")
    if stats.workers_needing_slots:
        yield alert("slots_needed", slots_advice(stats.workers_needing_slots))
    if stats.pending_count and stats.oldest_pending_age_ms > OLD_MS:
        yield alert("old_task", f"the oldest pending task has waited for {span(stats.oldest_pending_age_ms)}")
    if (root_causes := stats.dead_letter_count - stats.propagated_count) > 0:
        text = f"{counted(root_causes, 'dead letter')} to review; see `tq-admin dead-letters`"
        yield alert("dead_letters", text)
