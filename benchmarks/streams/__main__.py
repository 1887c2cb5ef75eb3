"""The rate of emitted values, their delay to a reader, and the cost of slow readers. Exits 1 on a miss."""

import argparse
import socket
import sys
import time
from contextlib import ExitStack
from functools import partial
from statistics import quantiles
from typing import Any, cast

import psutil

from benchmarks.harness import HEADER, Lab, Row, Target, lab, median
from benchmarks.streams import tasks
from benchmarks.workflows.rounds import alternate
from lab.processes import stop_on_signals
from tq import App, Handle
from tq.app.tasks.function import TaskFunction
from tq.broker.admission.limits import Limits

MIB = 1024 * 1024
BUDGET_MIB = Limits().reply_bytes_total_max / MIB
RATE = Target("emitted values, rate against key-value puts", "times", 5, 5, True)
DELAY = Target("p99 delay to a reader, against two round trips plus 50 ms", "times", 1, 1, False)
MEMORY = Target("broker memory added by readers that do not read", "MiB", BUDGET_MIB, BUDGET_MIB, False)
ROUNDS = 3
WAIT_S = 300
SLOW_READERS, LARGE_VALUES, LARGE_BYTES = 200, 2_000, 100_000
SETTLE_S = 3
MEMORY_SAMPLES, SAMPLE_S = 100, 0.1


def send(app: App, task: TaskFunction[Any, Any, Any], *args: int) -> Handle[Any]:
    return app.handle(app.client.submit_task(task.prepare(*args).task))


def values_per_second(app: App, task: TaskFunction[Any, Any, Any], count: int) -> float:
    start = time.perf_counter()
    send(app, task, count).result(WAIT_S)
    return count / (time.perf_counter() - start)


def measure_rate(app: App, count: int) -> Row:
    rate = partial(values_per_second, app, count=count)
    rates = alternate(partial(rate, tasks.emit_many), partial(rate, tasks.put_many), ROUNDS)
    return rates.row(RATE, "values/s", f"one task with {count:,} values, from its send to its result")


def measure_delay(app: App, count: int) -> Row:
    trips = []
    for _ in range(count // 5):
        start = time.perf_counter()
        send(app, tasks.nothing).result(WAIT_S)
        trips.append(1000 * (time.perf_counter() - start))
    round_trip_ms = median(trips)
    delays = [1000 * (time.monotonic() - sent) for sent in send(app, tasks.emit_times, count).stream(WAIT_S)]
    p99_ms = quantiles(delays, n=100)[-1]
    how = (
        f"p50 {median(delays):.1f} ms and p99 {p99_ms:.1f} ms; a round trip takes {round_trip_ms:.1f} ms;"
        f" {count:,} values, {tasks.PAUSE_S * 1000:g} ms apart"
    )
    return Row(DELAY, p99_ms / (2 * round_trip_ms + 50), how)


def measure_memory(running: Lab, app: App) -> Row:
    handle = send(app, tasks.emit_large, LARGE_VALUES, LARGE_BYTES)
    sum(1 for _ in handle.stream(WAIT_S))  # fills the caches, which readers share
    host, port = cast("dict[str, str]", running.broker.wait_for_event("ready")["addresses"])["rest"].split(
        ":"
    )
    memory_of = psutil.Process(running.broker.pid).memory_info
    time.sleep(SETTLE_S)
    before = memory_of().rss
    with ExitStack() as stack:
        for _ in range(SLOW_READERS):
            reader = stack.enter_context(socket.create_connection((host, int(port))))
            reader.sendall(f"GET /api/v1/tasks/{handle.id}/stream HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        peak = before
        for _ in range(MEMORY_SAMPLES):
            time.sleep(SAMPLE_S)
            peak = max(peak, memory_of().rss)
    how = f"{SLOW_READERS} event streams of {LARGE_VALUES * LARGE_BYTES / MIB:.0f} MiB; peak resident memory"
    return Row(MEMORY, (peak - before) / MIB, how)


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks.streams", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="smaller sizes: a look, not a figure to quote")
    values, timed = (1_000, 200) if parser.parse_args().quick else (10_000, 1_000)
    with stop_on_signals(), lab() as running:
        running.start_worker(concurrency=4, app="benchmarks.streams.tasks:app")
        app = App(running.address)
        for task in (tasks.emit_many, tasks.put_many):
            values_per_second(app, task, 100)  # warm-up
        rows = [measure_rate(app, values), measure_delay(app, timed), measure_memory(running, app)]
        app.close()
    print(HEADER, *(row.markdown() for row in rows), sep="\n")
    return int(any(row.verdict == "MISS" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
