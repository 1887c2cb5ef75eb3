"""Check that a new leader keeps its seat, and workers their tasks, while TLS clients reconnect at once.

Three nodes have TLS, API keys and the default timeouts. Real workers run long tasks, and real clients in
several processes are connected. The leader is killed, and at that moment every client begins to send once a
second. The command exits with 1 if there was a second election, or a task started again.

On two cores, the handshakes take about 5 s. To measure what the failover's grace period prevents, set
TQ_RAFT_FAILOVER_GRACE_SECONDS=0.
"""

import argparse
import secrets
import signal
import sys
import time
from contextlib import ExitStack
from typing import NamedTuple

from benchmarks.deployment import ApiKeys, Deployment, deployed
from benchmarks.harness import ROOT
from lab.processes import Process, start_worker, stop_on_signals, wait_until
from tq import Client

PROCESSES = 4
WORKERS = 4
SLOTS = 4
WAIT_S = 120


class Outcome(NamedTuple):
    """The seconds from the kill until every client had sent, and what happened meanwhile."""

    seconds: float
    elections: int
    lost: int


def measure(clients: int) -> Outcome:
    sender_key, worker_key = (secrets.token_hex(16) for _ in range(2))
    keys: ApiKeys = {
        sender_key: {"name": "web", "permissions": ["submit_tasks", "read_tasks"]},
        worker_key: {"name": "worker", "permissions": ["work_tasks"]},
    }
    with deployed(3, keys) as deployment, ExitStack() as stack:
        tls = deployment.tls_context()
        assert tls is not None
        client = stack.enter_context(Client(deployment.addresses, api_key=sender_key, tls=tls))
        task_ids = [client.submit_task("sleep", b"280", queue="long") for _ in range(WORKERS * SLOTS)]
        _start_workers(stack, deployment, worker_key)
        wait_until(
            lambda: all(client.get_task(each).worker_id for each in task_ids),
            WAIT_S,
            what=lambda: "running tasks",
            every=0.1,
        )
        senders = _start_senders(stack, deployment, sender_key, clients)
        elections = _count_elections(deployment)

        began = time.perf_counter()
        deployment.leader.kill()
        for sender in senders:
            sender.send(signal.SIGUSR1)
        for sender in senders:
            sender.wait_for_event("sent", WAIT_S)
        seconds = time.perf_counter() - began
        for sender in senders:
            sender.wait_for_event("finished", WAIT_S)
        wait_until(
            lambda: client.stats().worker_count == WORKERS, WAIT_S, what=lambda: "the workers", every=0.1
        )
        lost = sum(any(client.get_task(each).counters) for each in task_ids)
        return Outcome(seconds, _count_elections(deployment) - elections, lost)


def _start_workers(stack: ExitStack, deployment: Deployment, key: str) -> None:
    env = {"TQ_API_KEY": key, "TQ_TLS_CA": str(deployment.certificate)}
    arguments = (deployment.addresses, "--queues", "long", "--concurrency", str(SLOTS))
    for number in range(WORKERS):
        stack.callback(start_worker(deployment.directory, *arguments, name=f"worker-{number}", env=env).kill)


def _start_senders(stack: ExitStack, deployment: Deployment, key: str, clients: int) -> list[Process]:
    env = {"TQ_API_KEY": key, "TQ_TLS_CA": str(deployment.certificate)}
    command = [sys.executable, "-m", "benchmarks.fleet.tls_senders", deployment.addresses]
    senders = []
    for number in range(PROCESSES):
        share = len(range(number, clients, PROCESSES))
        log_path = deployment.directory / f"senders-{number}.log"
        senders.append(Process([*command, str(share)], log_path=log_path, env=env, directory=ROOT))
        stack.callback(senders[-1].kill)
    for sender in senders:
        sender.wait_for_event("connected", WAIT_S)
    return senders


def _count_elections(deployment: Deployment) -> int:
    """Count the terms in which one of the original followers has led."""
    events = (event for node in deployment.followers for event in node.events())
    return len(
        {each["term"] for each in events if each.get("event") == "raft_role" and each["role"] == "leader"}
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet.tls_failover", description=__doc__)
    parser.add_argument(
        "--clients", type=int, default=800, help="for over 990, set TQ_MAX_CONNECTIONS (default: %(default)s)"
    )
    clients = parser.parse_args().clients
    with stop_on_signals():
        seconds, elections, lost = measure(clients)
    print(f"{clients} clients had sent after {seconds:.1f} s; elections: {elections}, tasks lost: {lost}")
    return 0 if (elections, lost) == (1, 0) else 1


if __name__ == "__main__":
    sys.exit(main())
