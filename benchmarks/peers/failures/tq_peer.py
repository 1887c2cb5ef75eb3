"""The native application, with default settings."""

import os

from benchmarks.peers.failures.workload import own_ledger, run_task
from tq import App

app = App(os.environ["PEERS_ADDRESS"])


@app.task
def work(task: str) -> None:
    run_task(task, *own_ledger())


def send(task: str) -> None:
    work.send(task)
