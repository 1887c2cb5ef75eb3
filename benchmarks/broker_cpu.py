"""The broker's CPU use at a steady rate of separate tasks, each submitted, leased and settled."""

from benchmarks.harness import Row, Target
from benchmarks.unbatched import CONNECTIONS, median_load, serving, steady_load

CPU = Target("broker CPU at 5,000 separate tasks/s", "% of a core", must=50, aim=25, more_is_better=False)
RATE_PER_SECOND = 5_000
WORKER_OPTIONS = ("--concurrency", "256")
RUNS = 5
SECONDS = 4


async def measure(*, quick: bool) -> list[Row]:
    seconds = 2 if quick else SECONDS
    with serving(1, *WORKER_OPTIONS) as deployment:
        load = median_load([await steady_load(deployment, RATE_PER_SECOND, seconds) for _ in range(RUNS)])
    how = (
        f"CPU per task times {RATE_PER_SECOND:,}; median of {RUNS} runs of {seconds} s; single submits "
        f"at random intervals from {CONNECTIONS} connections; completed {load.tasks_per_s:,.0f}/s"
    )
    return [Row(CPU, load.cpu_us_per_task * RATE_PER_SECOND / 10_000, how)]
