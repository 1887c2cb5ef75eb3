"""Compare rates, latency and CPU time with a release: `python -m benchmarks.release [BASELINE]`.

Each side runs its own broker, client, worker and benchmark code on the same installed libraries. The sides
alternate, so that drift in the machine's speed affects both. Both use this tree's `unbatched`,
`production` and `senders` modules.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.harness import ROOT, SCRATCH
from benchmarks.pages import rounded

RELEASES = {
    "0.3.0": "13bb5fc64cb2f215f6973efabd75079e79cec040",
    "0.4.0": "b5b5c49210c5ad4c7aa8226d4f58872f56e32aba",
    "0.5.0": "e04d1659a83e814609edeed04acf3df5fbd47969",
}
LAST_RELEASE = list(RELEASES)[-1]
COSTS = (
    "CPU of all three brokers per task, µs",
    "commits per task",
    "the leader's wake-ups per task",
    "both followers' wake-ups per task",
)
MEASURES = {
    "single": (("submit one at a time, per second",), "rates_of(submit_single.measure(quick=True))"),
    "send": (("`send` one at a time, per second",), "[send_rate()]"),
    "production": (("the same with TLS, a key, quotas and limits",), "[production.send_rate(3_000)]"),
    "senders": (
        ("`asend` one at a time, per second", "Django's `enqueue`", "Celery's `apply_async`"),
        "sender_rates()",
    ),
    "many": (
        ("submit in batches, per second", "submit with 256 in flight, per second"),
        "rates_of(submit_many.measure(quick=True))",
    ),
    "drain": (("drain by one worker, per second",), "rates_of(drain.measure_one(quick=False))"),
    "steps": (("steps of 100 concurrent tasks, per second",), "[step_rate()]"),
    "signals": (("signals received by 100 concurrent tasks, per second",), "[signal_rate()]"),
    "emits": (("values emitted by one task, per second",), "[emit_rate()]"),
    "result": (("send to result, p50 in ms", "the same, p99"), "result_latency(1)"),
    "cluster": (("send to result on three nodes, p50 in ms", "the same, p99"), "result_latency(3)"),
    "cluster-send": (("send one at a time on three nodes, per second", *COSTS), "cluster_sends()"),
    "cluster-start": (
        ("send to start on three nodes at 100 a second, p50 in ms", *COSTS),
        "cluster_starts()",
    ),
    "start": (("send to start at 200 a second, p50 in ms", "the same, p99"), "start_latency()"),
    "cpu-100": (("broker CPU per task at 100 separate tasks a second, µs",), "load(100)"),
    "cpu-5000": (
        ("broker CPU per task at 5,000 separate tasks a second, µs", "the rate that was reached"),
        "load(5_000, '--concurrency', '256')",
    ),
    "failover": (("from the leader's kill to the next write, mean of 6 in ms",), "[failover_ms(6)]"),
    "memory": (("broker memory with 100,000 waiting tasks, MB",), "[waiting_memory()]"),
}
"""Name -> the titles of its first figures, and the call that measures them in either tree."""
ROUND_SECONDS_MAX = 600
ROUND = """
import json, time, uvloop
from contextlib import closing
from benchmarks import drain, production, submit_many, submit_single, unbatched

def rates_of(measure):
    return [row.measured for row in uvloop.run(measure)]

def step_rate(tasks=100, steps=200):
    from benchmarks.harness import lab
    from benchmarks.workflows.tasks import WAIT_S, count_to, serving

    with lab() as running, serving(running.directory, running.address):
        count_to.send(steps).result(WAIT_S)
        started_s = time.perf_counter()
        for handle in count_to.send_many([(steps,)] * tasks):
            assert handle.result(WAIT_S) == steps
        return tasks * steps / (time.perf_counter() - started_s)

def signal_rate():
    with unbatched.serving(1):
        unbatched.signal_rate(10, 10)
        return unbatched.signal_rate(100, 20)

def emit_rate(values=200_000):
    from benchmarks.harness import lab, median
    from benchmarks.streams.__main__ import values_per_second
    from benchmarks.streams.tasks import emit_many
    from tq import App

    with lab() as running, closing(App(running.address)) as app:
        running.start_worker(concurrency=4, app="benchmarks.streams.tasks:app")
        values_per_second(app, emit_many, values // 10)
        return median([values_per_second(app, emit_many, values) for _ in range(3)])

def send_rate():
    with unbatched.serving(1):
        unbatched.send_rate(unbatched.WARM_UP)
        return unbatched.send_rate(3_000)

def sender_rates():
    from benchmarks.senders import send_rates

    return send_rates(2_000)

def result_latency(nodes):
    with unbatched.serving(nodes):
        return unbatched.p50_and_p99(unbatched.result_latencies_ms(1_000 // nodes))

def start_latency():
    with unbatched.serving(1):
        return unbatched.p50_and_p99(unbatched.start_latencies_ms(800, 200))

def cluster_sends():
    with unbatched.serving(3) as deployment:
        return unbatched.with_cost(deployment, 1_500, unbatched.send_rate)

def cluster_starts():
    def p50_ms(total):
        return unbatched.p50_and_p99(unbatched.start_latencies_ms(total, 100))[0]

    with unbatched.serving(3) as deployment:
        return unbatched.with_cost(deployment, 300, p50_ms)

def load(rate_per_s, *worker_options):
    with unbatched.serving(1, *worker_options) as deployment:
        return list(uvloop.run(unbatched.steady_load(deployment, rate_per_s, 4)))

def failover_ms(kills):
    from benchmarks.cluster_faults import kill_leaders

    return 1000 * sum(uvloop.run(kill_leaders(kills)).recoveries_s) / kills

def waiting_memory():
    from benchmarks.harness import lab, memory_of
    from tq import Client, Task

    with lab() as running, Client(running.address) as client:
        for _ in range(100):
            client.submit_tasks([Task("noop", bytes(200))] * 1_000)
        client.list_tasks(limit=1)  # a read waits for the store's writes
        return memory_of(running.broker).resident

print(json.dumps({call}))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "baseline",
        nargs="?",
        default=LAST_RELEASE,
        help=f"{', '.join(RELEASES)} or a commit (default: %(default)s)",
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds per side (default: %(default)s)")
    parser.add_argument(
        "--only", nargs="+", choices=MEASURES, default=MEASURES, help="take only these measures"
    )
    arguments = parser.parse_args()
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        baseline = Path(directory)
        commit = RELEASES.get(arguments.baseline, arguments.baseline)
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=baseline, check=True)
        for module in ("unbatched.py", "production.py", "senders.py"):
            shutil.copy(ROOT / "benchmarks" / module, baseline / "benchmarks")
        print(f"| measure | {arguments.baseline} | this tree | median ratio | range |")
        print("|---|--:|--:|--:|---|")
        for name in arguments.only:
            _compare(baseline, *MEASURES[name], arguments.rounds)


def _compare(baseline: Path, titles: Sequence[str], call: str, rounds: int) -> None:
    figures: dict[Path, list[list[float]]] = {baseline: [], ROOT: []}
    for number in range(rounds):
        for tree in (ROOT, baseline) if number % 2 else (baseline, ROOT):
            figures[tree].append(_run_round(tree, ROUND.format(call=call)))
    for column, title in enumerate(titles):
        old, new = ([row[column] for row in figures[tree]] for tree in (baseline, ROOT))
        ratios = [after / before for before, after in zip(old, new, strict=True)]
        print(
            f"| {title} | {rounded(median(old))} | {rounded(median(new))} | {median(ratios):.2f} "
            f"| {min(ratios):.2f} to {max(ratios):.2f} |",
            flush=True,
        )


def _run_round(tree: Path, program: str) -> list[float]:
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-c", program]
    output = subprocess.check_output(command, cwd=tree, env=environment, timeout=ROUND_SECONDS_MAX)
    figures: list[float] = json.loads(output)
    return figures


if __name__ == "__main__":
    main()
