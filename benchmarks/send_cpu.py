"""Client CPU time per task of the App's send methods and the bare client: `python -m benchmarks.send_cpu`.

The cases alternate against one real broker, so that other load on the machine affects them equally.
"""

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from benchmarks.harness import SCRATCH
from lab.processes import broker_address, start_broker
from tq import App, Task

SINGLE_ROUNDS = 2_000
BATCH_ROUNDS = 15
BATCH_TASKS = 1_000
ARGUMENT = "x" * 200


def store(text: str) -> None:
    """The task. No worker runs it."""


def median_cpu_us(cases: dict[str, Callable[[], object]], rounds: int, tasks: int) -> dict[str, float]:
    """Return this process's median CPU time per task for each case, which sends `tasks` tasks."""
    samples: dict[str, list[int]] = {name: [] for name in cases}
    for _ in range(rounds):
        for name, send in cases.items():
            started = time.process_time_ns()
            send()
            samples[name].append(time.process_time_ns() - started)
    return {name: median(each) / tasks / 1000 for name, each in samples.items()}


def measure(app: App) -> dict[str, float]:
    task, client = app.task(store), app.client
    name, payload = task.name, task.prepare(ARGUMENT).task.payload
    calls, tasks = [(ARGUMENT,)] * BATCH_TASKS, [Task(name, payload)] * BATCH_TASKS
    singles: dict[str, Callable[[], object]] = {
        "Client.submit_task": lambda: client.submit_task(name, payload),
        "f.send": lambda: task.send(ARGUMENT),
    }
    batches: dict[str, Callable[[], object]] = {
        "Client.submit_tasks": lambda: client.submit_tasks(tasks),
        "f.send_many": lambda: task.send_many(calls),
    }
    return median_cpu_us(singles, SINGLE_ROUNDS, 1) | median_cpu_us(batches, BATCH_ROUNDS, BATCH_TASKS)


def main() -> None:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory, start_broker(Path(directory)) as broker:
        app = App(broker_address(broker))
        for case, microseconds in measure(app).items():
            print(f"{case:<20} {microseconds:6.1f} µs of CPU per task")
        app.close()


if __name__ == "__main__":
    main()
