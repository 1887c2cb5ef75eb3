"""How long a backlog takes on ten workers of which one fails every task, against the nine healthy ones.

The workers are real processes. Their slots are fixed, because an adaptive worker's growth would hide the
difference. Exits with 1 if the broken worker costs a task, or more than a quarter of the time.
"""

import argparse
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import ROOT, SCRATCH
from lab.processes import READY_SECONDS_MAX, TCP_ONLY, broker_address, start_broker, start_worker, wait_until
from tq import App, Client

HEALTHY, SLOTS, TASK_S = 9, 8, 1.0
RATIO_MAX = 1.25

app = App()


@app.task(name="query")
def query() -> None:
    if "DATABASE_IS_LOST" in os.environ:
        raise ConnectionError("the database refused the connection")
    time.sleep(TASK_S)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.broken_worker", description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_500, help="the backlog (default: %(default)s)")
    total = parser.parse_args().tasks
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=SCRATCH) as name, ExitStack() as stack:
        address = broker_address(stack.enter_context(start_broker(Path(name), *TCP_ONLY)))
        client = stack.enter_context(Client(address))

        def add_worker(worker: str, env: dict[str, str]) -> None:
            arguments = ("benchmarks.broken_worker:app", "--concurrency", str(SLOTS))
            process = start_worker(Path(name), address, *arguments, name=worker, python_path=ROOT, env=env)
            stack.enter_context(process).wait_for_event("ready")

        for number in range(HEALTHY):
            add_worker(f"healthy-{number}", {})
        healthy_s = _drain(client, total)
        add_worker("broken", {"DATABASE_IS_LOST": "1"})
        mixed_s = _drain(client, total)
        lost = client.stats().dead_letter_count
    ratio = mixed_s / healthy_s
    print(f"{total:,} tasks: {healthy_s:.1f} s on {HEALTHY} workers, {mixed_s:.1f} s with a broken one")
    print(f"ratio {ratio:.2f} (at most {RATIO_MAX}); dead letters: {lost}")
    sys.exit(ratio > RATIO_MAX or lost > 0)


def _drain(client: Client, total: int) -> float:
    """Return the seconds from the release of a backlog until its last task has ended."""

    def has_ended() -> bool:
        stats = client.stats()
        return not (stats.pending_count or stats.in_progress_count or stats.retrying_count)

    client.pause_queue("default")
    for _ in range(total):
        client.submit_task("query", b"\x92\x90\x80")  # no arguments
    began_s = time.monotonic()
    client.resume_queue("default")
    wait_until(has_ended, READY_SECONDS_MAX, what=lambda: "the backlog's end", every=0.05)
    return time.monotonic() - began_s


if __name__ == "__main__":
    main()
