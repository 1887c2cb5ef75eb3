"""One burst on three new nodes, in a process that imports tq from the tree that it measures.

A worker runs the tasks. Another client makes a small send every 50 ms until the burst has ended.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from benchmarks.deployment import Deployment, deployed
from benchmarks.harness import ROOT
from lab.processes import start_worker, stop_on_signals
from tq import Client, TqError

API_KEY = "bursts-benchmark-key"
PAUSE_S = 0.05
BURST_SECONDS_MAX = 120
DRAIN_SECONDS_MAX = 15
"""How long the worker gets to finish the stored tasks after the burst."""
SDK = "packaging/typescript/dist/index.mjs"


class Burst(NamedTuple):
    clients: int
    sends: int
    """Of each client."""
    payload_bytes: int


class Outcome(NamedTuple):
    failed_sends: int
    """Of the burst and of the other client."""
    elections: int
    second_starts: int
    longest_small_s: float
    burst_s: float


def measure(deployment: Deployment, sender: list[str], burst: Burst) -> Outcome:
    """sender: the command that takes the addresses and the burst, as `senders` does."""
    starts = deployment.directory / "starts"
    key = API_KEY if deployment.certificate else ""
    env = {"TQ_API_KEY": key, "TQ_TLS_CA": str(deployment.certificate)} if key else {}
    worker = start_worker(
        deployment.directory,
        deployment.addresses,
        *("benchmarks.bursts.handlers:app", "--kind", "async", "--concurrency", "4"),
        python_path=ROOT,
        env=env | {"STARTS_FILE": str(starts)},
    )
    with worker, Client(deployment.addresses, api_key=key, tls=deployment.tls_context() or False) as other:
        other.wait_for_result(other.submit_task("small"), timeout=BURST_SECONDS_MAX)
        first_term = _term(deployment)
        command = [*sender, deployment.addresses, *map(str, burst)]
        with subprocess.Popen(command, env=os.environ | env, stdout=subprocess.PIPE) as senders:
            try:
                failed_small, longest_small_s = _send_small(other, senders)
                failed_large, burst_s = json.loads(senders.communicate(timeout=PAUSE_S)[0])
            finally:
                senders.kill()
        with suppress(TqError, TimeoutError):
            last = other.submit_task("small", priority=0, call_timeout=DRAIN_SECONDS_MAX)
            other.wait_for_result(last, timeout=DRAIN_SECONDS_MAX)
    second_starts = sum(count - 1 for count in Counter(starts.read_text().split()).values())
    elections = _term(deployment) - first_term
    return Outcome(failed_large + failed_small, elections, second_starts, longest_small_s, burst_s)


def _send_small(client: Client, senders: subprocess.Popen[bytes]) -> tuple[int, float]:
    """Return how many sends failed while `senders` ran, and the seconds that the longest took."""
    failed = 0
    longest_s = 0.0
    deadline_s = time.monotonic() + BURST_SECONDS_MAX
    while senders.poll() is None and (began_s := time.monotonic()) < deadline_s:
        try:
            client.submit_task("small")
        except TqError:
            failed += 1
        longest_s = max(longest_s, time.monotonic() - began_s)
        with suppress(subprocess.TimeoutExpired):
            senders.wait(PAUSE_S)
    return failed, longest_s


def _term(deployment: Deployment) -> int:
    nodes = (deployment.leader, *deployment.followers)
    return max(int(str(event["term"])) for node in nodes for event in node.events('"raft_role"'))


def main(kind: str, security: str, *burst: str) -> None:
    if kind == "node":
        sender = ["node", str(ROOT / "benchmarks/bursts/senders.mjs"), str(ROOT / SDK)]
    else:
        sender = [sys.executable, "-m", "benchmarks.bursts.senders", kind]
    keys = {API_KEY: {"name": "bursts", "permissions": ["admin"]}} if security == "tls" else None
    with stop_on_signals(), deployed(3, keys) as deployment:
        print(json.dumps(measure(deployment, sender, Burst(*map(int, burst)))))


if __name__ == "__main__":
    main(*sys.argv[1:])
