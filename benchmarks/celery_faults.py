"""Kill the leader of three nodes, and the workers, while they run Celery chords with `acks_late`.

    python -m benchmarks.celery_faults

It fails unless every chord returns its members' results and every body was submitted exactly once.
"""

import argparse
import random
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from celery import chord

from benchmarks.celery_app import make_app, start_worker
from benchmarks.cluster_lab import cluster_lab
from benchmarks.kills import Killer
from lab.processes import Process, stop_on_signals
from tq import Client, TaskInfo

MEMBERS = 4
KINDS = ("prefork", "threads", "tq-worker --kind thread")
RUN_S_MAX = 600.0
POLL_S = 0.1


def start_numbered_worker(url: str, directory: Path, number: int) -> Process:
    return start_worker(KINDS[number], url, directory / f"worker{number}.log")


def send_chords(app: Any, count: int) -> list[str]:
    member, body = app.tasks["member"], app.tasks["body"]
    return [chord([member.s(n) for n in members_of(number)], body.s()).delay().id for number in range(count)]


def members_of(number: int) -> list[int]:
    return list(range(number * MEMBERS, (number + 1) * MEMBERS))


def all_tasks(client: Client) -> list[TaskInfo]:
    page = client.list_tasks(limit=1000)
    tasks = list(page.tasks)
    while page.next_cursor:
        page = client.list_tasks(limit=1000, cursor=page.next_cursor)
        tasks += page.tasks
    return tasks


def run(count: int, kills: int, seed: int) -> list[str]:
    """Return the violations. Kills are spread by progress, so a slow machine gets as many as a fast one."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        running = stack.enter_context(cluster_lab())
        url = f"tq://{running.addresses}"
        client, app = stack.enter_context(Client(running.addresses)), stack.enter_context(make_app(url))
        start = partial(start_numbered_worker, url, running.directory)
        killer = stack.enter_context(closing(Killer(running.brokers, start, len(KINDS))))
        sending = stack.enter_context(ThreadPoolExecutor(1)).submit(send_chords, app, count)
        deadline, step = time.monotonic() + RUN_S_MAX, count * (MEMBERS + 1) / (kills + 1)
        while time.monotonic() < deadline:
            is_sent, stats = sending.done(), client.stats()
            if is_sent and not (stats.pending_count or stats.in_progress_count or stats.scheduled_count):
                break
            if (done := killer.kills.total()) < kills and stats.completed_count >= (done + 1) * step:
                threading.Event().wait(rng.uniform(0, POLL_S))
                killer.kill_next()
            threading.Event().wait(POLL_S)
        body_ids, tasks = sending.result(), all_tasks(client)
        results = [app.backend.get_task_meta(body_id)["result"] for body_id in body_ids]
    bodies = Counter(task.task_id for task in tasks if task.task_type == "body")
    repeated = sum(len(task.attempts) > 1 for task in tasks)
    print(f"{count:,} chords, {killer.kills['leader']} leader kills, {killer.kills['worker']} worker kills")
    print(f"{bodies.total():,} bodies submitted; {repeated} of {len(tasks):,} tasks were delivered again")
    violations = [f"chord {n} returned {got!r}" for n, got in enumerate(results) if got != members_of(n)]
    violations += [f"{task!r} did not complete" for task in tasks if task.status != "completed"]
    if bodies != Counter(body_ids):
        violations.append("the submitted bodies are not exactly one per chord")
    if len(tasks) != count * (MEMBERS + 1):
        violations.append(f"{len(tasks)} tasks were submitted instead of {count * (MEMBERS + 1)}")
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chords", type=int, default=1000)
    parser.add_argument("--kills", type=int, default=15)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with stop_on_signals():
        violations = run(options.chords, options.kills, options.seed)
    print("\n".join(violations[:20]) or "none lost, each body submitted once")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
