"""What a continuous backup to SeaweedFS costs, loses and takes to restore: `python -m benchmarks.backup`.

SeaweedFS runs on the same cores, so the cost includes its share. Exits with 1 if a target is missed.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from pathlib import Path

import uvloop

from benchmarks.drain import BATCH, CONCURRENCY, PAYLOAD, completed_at_least
from benchmarks.harness import SCRATCH, Lab, lab, median
from lab.cluster import Brokers
from lab.network import Direct
from lab.processes import program
from lab.seaweedfs import S3Server
from tq import AsyncClient, Client, Task
from tq.config.models import LOG_INTERVAL_S

ROUNDS = 5
ROUND_TASKS = 150_000
ROUND_INTERVAL_S = 2
"""A fifth of the default, so that every round has several uploads."""
RATIO_MIN = 0.95
RESTORED_TASKS = 1_000_000
LOAD_S = 2.95 * LOG_INTERVAL_S
"""From the first upload. The nodes are killed shortly before another is due."""
NODES = ("n1", "n2", "n3")
BASE_SECONDS_MAX = 300.0


@contextmanager
def scratch() -> Iterator[Path]:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        yield Path(directory)


def backup_env(directory: Path, /, **settings: object) -> dict[str, str]:
    (config := directory / "backup.json").write_text(json.dumps({"backup": settings}))
    return {"TQ_CONFIG": str(config)}


async def end_to_end_rate(running: Lab) -> float:
    running.start_worker(concurrency=CONCURRENCY).wait_for_event("ready")
    async with AsyncClient(running.address) as client:

        async def submit(batches: int) -> None:
            for _ in range(batches):
                await client.submit_tasks([Task("noop", PAYLOAD) for _ in range(BATCH)])

        started_s = time.perf_counter()
        await asyncio.gather(*(submit(ROUND_TASKS // BATCH // 2) for _ in range(2)))
        return ROUND_TASKS / ((await completed_at_least(client, ROUND_TASKS))[1] - started_s)


def rate_ratios(url: str, directory: Path) -> list[float]:
    """Return the rate with a backup, as a share of that without, for each round."""
    ratios = []
    for number in range(ROUNDS):
        rates = {}
        for has_backup in (True, False) if number % 2 else (False, True):
            settings = {"directory": f"{url}/{number}", "log_interval_seconds": ROUND_INTERVAL_S}
            with lab(backup_env(directory, **settings) if has_backup else {}) as running:
                if has_backup:
                    running.broker.wait_for_event("backed_up")
                rates[has_backup] = uvloop.run(end_to_end_rate(running))
        ratios.append(rates[True] / rates[False])
    return ratios


def restore(url: str) -> tuple[float, dict[str, str]]:
    """Return the seconds that it took, and its report."""
    with scratch() as directory:
        command = [program("tq-admin"), "restore", url, f"--data-dir={directory}", "--format=json"]
        started_s = time.perf_counter()
        report = json.loads(subprocess.check_output(command))
        return time.perf_counter() - started_s, report


def restore_seconds(url: str, directory: Path) -> tuple[float, float]:
    """Return the time for waiting tasks that are all in the log, and for the same in a base backup."""
    with lab(backup_env(directory, directory=url)) as running:
        running.broker.wait_for_event("backed_up")
        with Client(running.address) as client:
            for _ in range(RESTORED_TASKS // BATCH):
                client.submit_tasks([Task("noop", os.urandom(len(PAYLOAD))) for _ in range(BATCH)])
        time.sleep(2 * LOG_INTERVAL_S)
        running.broker.stop()
        from_log_s = restore(url)[0]
        backup_env(directory, directory=url, interval_seconds=2 * LOG_INTERVAL_S)
        with running.start_broker() as broker:
            broker.wait_for_event("backed_up", BASE_SECONDS_MAX)
        return from_log_s, restore(url)[0]


def lost_seconds(url: str, directory: Path) -> float:
    """Kill three nodes under load, with the default interval, and return the age of the restored state."""
    sections = {"backup": {"directory": url}}
    with (
        closing(Direct(NODES)) as network,
        closing(Brokers(directory, network, NODES, sections=lambda _: sections)) as brokers,
    ):
        brokers.form()
        with Client(brokers.addresses) as client:
            started = brokers.processes[brokers.wait_for_leader()].wait_for_event("backup_started")
            end_s = datetime.fromisoformat(str(started["timestamp"])).timestamp() + LOAD_S
            while time.time() < end_s:
                client.submit_task("noop", PAYLOAD)
            brokers.kill(*NODES)
    return end_s - datetime.fromisoformat(restore(url)[1]["time"]).timestamp()


def main() -> int:
    with S3Server() as store, scratch() as directory:
        os.environ.update(store.client_env)
        ratios = rate_ratios(f"{store.url}/rate", directory)
        print(f"end-to-end rate against none: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
        lost_s = lost_seconds(f"{store.url}/loss", directory)
        print(f"writes lost with all three nodes: the last {lost_s:.1f} s")
        from_log_s, from_base_s = restore_seconds(f"{store.url}/restore", directory)
        print(f"restore of {RESTORED_TASKS:,} tasks: {from_base_s:.0f} s from a base backup")
        print(f"the same from the log alone: {from_log_s:.0f} s")
    return int(median(ratios) < RATIO_MIN or lost_s > 2 * LOG_INTERVAL_S)


if __name__ == "__main__":
    sys.exit(main())
