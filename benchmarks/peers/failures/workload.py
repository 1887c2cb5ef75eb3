"""The task and the sending loop of every application. `python -m ...workload PEER` is a sender."""

import os
import sys
import time
import traceback
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from benchmarks.peers.failures.ledger import Ledger

SEND_INTERVAL_S = 0.1
SENDS_MAX = 10_000
LONG_TASK_SECONDS_MAX = 1_000.0


def own_ledger() -> tuple[Ledger, str]:
    """Return the ledger of this sender or worker, and its name there."""
    return Ledger(Path(os.environ["PEERS_LEDGER"])), os.environ["PEERS_PROCESS"]


def run_task(task: str, ledger: Ledger, worker: str) -> None:
    """Note a start and an end. Each worker's first task is long: it lasts until the trial releases it."""
    if not task.startswith(f"{ledger.directory.name}/"):  # an earlier trial left it in the queue
        return
    ledger.note("started", task, worker)
    if _claim(ledger.directory / f"{worker}.has-long-task"):
        ledger.note("held", task, worker)
        deadline = time.monotonic() + LONG_TASK_SECONDS_MAX
        while not ledger.release_flag.exists() and time.monotonic() < deadline:
            time.sleep(0.1)
    ledger.note("finished", task, worker)


def keep_sending(send: Callable[[str], None], ledger: Ledger, sender: str) -> None:
    """Send until a task is accepted after the stop flag was set, so that the last pause has an end."""
    for number in range(SENDS_MAX):
        task = f"{ledger.directory.name}/{sender}/{number}"
        ledger.note("sending", task, sender)
        try:
            send(task)
        except Exception:  # noqa: BLE001  it is the result
            ledger.note("failed", task, sender)
            traceback.print_exc()
        else:
            ledger.note("sent", task, sender)
            if ledger.stop_flag.exists():
                return
        time.sleep(SEND_INTERVAL_S)


def _claim(path: Path) -> bool:
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


if __name__ == "__main__":
    keep_sending(import_module(sys.argv[1]).send, *own_ledger())
