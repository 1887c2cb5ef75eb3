"""What `Task completed` costs the fastest worker: `python -m benchmarks.run task_log`."""

from __future__ import annotations

from benchmarks.drain import BATCH, CONCURRENCY, PAYLOAD, completed_at_least
from benchmarks.harness import Row, Target, lab, median
from tq import AsyncClient, Task

RATIO = Target(
    "no-op drain rate at log level info, to warning", "x", must=0.95, aim=0.98, more_is_better=True
)
PAIRS = 4


async def measure(*, quick: bool) -> list[Row]:
    total, pairs = (10_000, 1) if quick else (60_000, PAIRS)
    ratios = []
    for number in range(pairs):
        # The order alternates, so that a drift in the machine's speed favours neither.
        levels = ("warning", "info") if number % 2 else ("info", "warning")
        rates = {level: await _drain(total, level) for level in levels}
        ratios.append(rates["info"] / rates["warning"])
    shown = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    how = f"median of {pairs} pairs ({shown}) of {total:,} tasks; one worker that logs JSON to a file"
    return [Row(RATIO, median(ratios), how)]


async def _drain(total: int, level: str) -> float:
    """Tasks per second from the first completion to the last."""
    with lab() as running:
        async with AsyncClient(running.address) as client:
            for _ in range(total // BATCH):
                await client.submit_tasks([Task("noop", PAYLOAD) for _ in range(BATCH)])
            running.start_worker("--log-level", level, concurrency=CONCURRENCY)
            first_count, first_at = await completed_at_least(client, 1)
            await completed_at_least(client, total * 8 // 10)
            # The end is polled often, because the usual interval is 3 % of a run.
            last_count, last_at = await completed_at_least(client, total, poll_s=0.005)
            return (last_count - first_count) / (last_at - first_at)
