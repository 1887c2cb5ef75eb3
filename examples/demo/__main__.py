"""Run the demo. Exits 0 only if every fault hit its target and every task has the expected result."""

import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, track
from rich.table import Table

from examples.demo.expected import Job, Verdict, judge
from examples.demo.faults import POLL_SECONDS, Cluster, FaultMissed, Workers
from examples.demo.tasks import app, digest_file, library_files, read_endless_file, read_missing_file
from lab.processes import (
    ProcessFailed,
    broker_address,
    start_broker,
    stop_on_signals,
    wait_until,
)
from tq import TaskInfo, TaskNotFound

FAILING_TASKS = 3
DEMO_SECONDS_MAX = 300.0


def main() -> int:
    """Return the exit code: 0 for success, 1 for failure, 130 if interrupted."""
    console = Console(highlight=False, soft_wrap=True)
    directory = Path(tempfile.mkdtemp(prefix="tq-demo-"))
    verdict = None
    try:
        with stop_on_signals():
            verdict = run(console, directory)
    except KeyboardInterrupt:
        console.print("interrupted; everything the demo started was stopped")
        return 130
    except (FaultMissed, ProcessFailed) as error:
        print(f"demo failed: {error}")
        return 1
    finally:
        if verdict is not None and verdict.is_good:
            shutil.rmtree(directory)
        else:
            console.print(f"logs and data are kept in {directory}")
    for problem in verdict.wrong[:20]:
        console.print(f"[red]{problem}")
    print(
        f"demo: {verdict.total} tasks, {verdict.completed} completed, "
        f"{verdict.dead_lettered} dead-lettered as expected, "
        f"{verdict.lost} lost, {len(verdict.wrong)} wrong"
    )
    return 0 if verdict.is_good else 1


def run(console: Console, directory: Path) -> Verdict:
    """Start the brokers and workers, run the job and verify the results."""
    with ExitStack() as started:
        cluster = None if sys.platform == "win32" else Cluster(directory, started)
        if cluster:
            address = cluster.brokers.addresses
            console.print(f"three brokers at {address}")
        else:
            address = broker_address(started.enter_context(start_broker(directory)))
            console.print(f"one broker at {address}: Windows cannot run a cluster, so no leader is killed")
        os.environ["TQ_BROKER_ADDR"] = address
        started.callback(app.close)
        workers = Workers(directory, address, started)
        start = time.monotonic()
        job = run_job(console, cluster, workers)
        took = time.monotonic() - start
        ended = fetch(job)
        verdict = judge(
            job, ended, {name: digest_file(name) for name in track(job.digests, "comparing", console=console)}
        )
    show(console, ended, verdict, took=took)
    return verdict


def run_job(console: Console, cluster: Cluster | None, workers: Workers) -> Job:
    """Send one task per file, and a few that always fail. A fault follows each of the first two thirds."""
    unsent = library_files()
    third = len(unsent) // 3
    console.print(f"two workers hash and compress the {len(unsent):,} files of Python's standard library")
    held = workers.hold(held_name := unsent.pop())
    digests = {held_name: held}

    def send(count: int) -> None:
        for _ in range(count):
            name = unsent.pop()
            digests[name] = digest_file.send(name)

    send(third)
    if cluster:
        console.print(cluster.kill_leader(lambda: send(1)))
    send(third)
    console.print(workers.kill_holder(held))
    send(len(unsent))
    failing = read_missing_file.send_many((f"missing-{number}.py",) for number in range(FAILING_TASKS))
    job = Job(digests, failing, [read_endless_file.send()])
    if cluster:
        console.print(cluster.restart_killed())
    follow(console, total=len(job.task_ids))
    workers.check_interrupted(held)
    return job


def follow(console: Console, *, total: int) -> None:
    """Show progress until all tasks finish or time runs out."""
    columns = (TextColumn("working"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console) as progress:
        bar = progress.add_task("", total=total)

        def is_done() -> bool:
            stats = app.client.stats()
            ended = stats.completed_count + stats.dead_letter_count
            progress.update(bar, completed=ended)
            return ended >= total

        with suppress(ProcessFailed):  # on timeout, unfinished tasks count as lost
            wait_until(is_done, DEMO_SECONDS_MAX, what=lambda: "tasks that do not end", every=POLL_SECONDS)


def fetch(job: Job) -> dict[str, TaskInfo]:
    """Return the job's finished tasks by id."""
    found = {}
    for task_id in job.task_ids:
        with suppress(TaskNotFound):  # then it is counted as lost
            found[task_id] = app.client.get_task(task_id)
    return {task_id: task for task_id, task in found.items() if task.has_ended}


def show(console: Console, ended: Mapping[str, TaskInfo], verdict: Verdict, *, took: float) -> None:
    """Print task and attempt counts by type and status."""
    table = Table("task type", "status", "tasks", "attempts", title=f"{len(ended):,} tasks in {took:.1f} s")
    kinds = Counter((task.task_type, task.status) for task in ended.values())
    attempts: Counter[tuple[str, str]] = Counter()
    for task in ended.values():
        attempts[task.task_type, task.status] += len(task.attempts)
    for kind, count in sorted(kinds.items()):
        table.add_row(*kind, f"{count:,}", f"{attempts[kind]:,}")
    console.print(table)
    console.print(f"tasks that lost their worker and ran again: {verdict.rerun}")


if __name__ == "__main__":
    sys.exit(main())
