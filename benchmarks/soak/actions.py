"""Carries out the events of the schedule: transfers, failovers, deploys and bursts."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from benchmarks.soak.programs import BROKERS, KILLED_BROKER, REDEPLOYED_WORKER, Programs
from benchmarks.soak.schedule import Action
from benchmarks.soak.tasks import hash_payload
from lab.generated_cluster import HOSTS, GeneratedCluster
from lab.processes import wait_until
from tq import Client, Task, TqError
from tq.messages import TransferLeadership

BURST_CLIENTS = 16
BURST_PAYLOADS = (1_000_000,) * 4 + (200,) * 100
"""The sizes of the tasks that each client of a burst sends in one request."""
WAIT_S_MAX = 100.0


def perform(action: Action, programs: Programs) -> int:
    """Return how many results it has verified. Raises TqError, TimeoutError, ProcessFailed or ValueError."""
    match action:
        case Action.LEAD_FIRST:
            _make_leader(programs.cluster, HOSTS[0])
        case Action.LEAD_SECOND:
            _make_leader(programs.cluster, HOSTS[1])
        case Action.FAIL_OVER:
            _make_leader(programs.cluster, BROKERS[KILLED_BROKER])
            programs.processes[KILLED_BROKER].kill()
            programs.start_broker(KILLED_BROKER).wait_for_event("ready")
        case Action.DEPLOY:
            programs.processes[REDEPLOYED_WORKER].stop()
            programs.start_worker(REDEPLOYED_WORKER)
        case Action.CRASH:
            programs.processes[REDEPLOYED_WORKER].kill()
            programs.start_worker(REDEPLOYED_WORKER)
        case Action.BURST:
            with ThreadPoolExecutor(BURST_CLIENTS) as pool:
                return sum(pool.map(partial(_send_share_of_burst, programs.cluster), range(BURST_CLIENTS)))
    return 0


def _make_leader(cluster: GeneratedCluster, host: str) -> None:
    with Client(cluster.addresses, api_key=cluster.key("operator"), tls=cluster.tls_context()) as operator:

        def leads() -> bool:
            with suppress(TqError):  # the node may still be catching up
                if operator.cluster().leader == host:
                    return True
                operator.call(TransferLeadership(host))
            return False

        wait_until(leads, WAIT_S_MAX, what=lambda: f"{host} does not lead", every=0.5)


def _send_share_of_burst(cluster: GeneratedCluster, number: int) -> int:
    rng = random.Random(number)
    payloads = [rng.randbytes(size) for size in BURST_PAYLOADS]
    with Client(cluster.addresses, api_key=cluster.key("app"), tls=cluster.tls_context()) as client:
        task_ids = client.submit_tasks([Task("hash", payload) for payload in payloads])
        if list(client.wait_for_results(task_ids, WAIT_S_MAX)) != list(map(hash_payload, payloads)):
            raise ValueError("a task of the burst has a wrong result")
    return len(task_ids)
