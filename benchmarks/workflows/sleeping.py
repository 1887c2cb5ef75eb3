"""Broker memory of sleeping workflows against as many scheduled tasks with the same arguments."""

from __future__ import annotations

import threading

from benchmarks.harness import Row, Target, lab, memory_of
from benchmarks.memory import BATCH, SETTLE_SECONDS
from benchmarks.workflows.tasks import WAIT_S, app, remind, serving
from lab.processes import wait_until

TASKS = 100_000
TEXT = "x" * 200
POLL_S = 0.02
MEMORY = Target(
    f"{TASKS:,} sleeping workflows, broker memory against scheduled tasks", "times", 1.5, 1.5, False
)


def resident_mb(*, is_workflow: bool) -> tuple[float, float]:
    """Return a new broker's RSS when empty and with TASKS waiting. A workflow has saved one step by then."""
    sender = remind if is_workflow else remind.options(delay="1d")
    with lab() as running, serving(running.directory, running.address) as worker:
        empty = memory_of(running.broker).resident
        for _ in range(TASKS // BATCH):
            sender.send_many([(TEXT,)] * BATCH)
        wait_until(
            lambda: app.client.stats().scheduled_count == TASKS, WAIT_S, what=worker.log_tail, every=POLL_S
        )
        threading.Event().wait(SETTLE_SECONDS)
        return empty, memory_of(running.broker).resident


def measure(rounds: int) -> list[Row]:
    del rounds  # memory varies little between runs
    (empty, sleeping), (other_empty, scheduled) = (
        resident_mb(is_workflow=True),
        resident_mb(is_workflow=False),
    )
    how = (
        f"RSS of {sleeping:.0f} against {scheduled:.0f} MB, of which {sleeping - empty:.0f} and "
        f"{scheduled - other_empty:.0f} MB are growth over the empty broker; one saved step each"
    )
    return [Row(MEMORY, sleeping / scheduled, how)]
