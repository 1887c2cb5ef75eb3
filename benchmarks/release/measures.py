"""What a comparison can measure. Importing this module must work with the last release."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from statistics import mean
from typing import NamedTuple

import psutil
import uvloop

from benchmarks import cluster, drain, production, senders, submit_many, unbatched
from benchmarks.cluster_faults import kill_leaders
from benchmarks.deployment import Deployment, deployed
from benchmarks.fleet import load as fleet
from benchmarks.harness import lab, memory_of
from benchmarks.release import calls, startup
from benchmarks.release.payloads import write_rates
from benchmarks.replay import replaying
from benchmarks.streams.__main__ import values_per_second
from benchmarks.streams.tasks import emit_many
from benchmarks.workflows import tasks as workflows
from tq import App, AsyncClient, Client, Task
from tq.model.task import DEFAULT_QUEUE

Sampler = Callable[[], Sequence[float]]
"""Takes one sample, and leaves its processes idle for the other side's turn."""

BATCHED_TASKS = 15_000
SENDS = 500
CONNECTIONS = 100
KILLS = 6
COSTS = (
    "CPU of all three brokers per task, µs",
    "commits per task",
    "the leader's wake-ups per task",
    "both followers' wake-ups per task",
)


class Measure(NamedTuple):
    """The titles of a sample's first figures, and how to start the processes that all samples share."""

    titles: tuple[str, ...]
    set_up: Callable[[], AbstractContextManager[Sampler]]
    samples_per_round: int = 3
    needs_warm_up: bool = True
    needs_node: bool = False


@contextmanager
def _send_time() -> Iterator[Sampler]:
    with senders.serving(1) as deployment, senders.blocking(deployment) as sender:
        yield lambda: [sender.spaced_ms(30)]


@contextmanager
def _send_rates(*kinds: Callable[[Deployment], AbstractContextManager[senders.Sender]]) -> Iterator[Sampler]:
    with senders.serving(1) as deployment, ExitStack() as stack:
        opened = [stack.enter_context(kind(deployment)) for kind in kinds]
        yield lambda: [sender.rate(SENDS) for sender in opened]


@contextmanager
def _connection_rates() -> Iterator[Sampler]:
    def blocking() -> None:
        for _ in range(CONNECTIONS):
            with Client(running.address) as client:
                client.submit_task("noop")

    async def asynchronous() -> None:
        for _ in range(CONNECTIONS):
            async with AsyncClient(running.address) as client:
                await client.submit_task("noop")

    def rate(connect: Callable[[], None]) -> float:
        started_s = time.perf_counter()
        connect()
        return CONNECTIONS / (time.perf_counter() - started_s)

    ways = (blocking, lambda: asyncio.run(asynchronous()), lambda: uvloop.run(asynchronous()))
    with lab() as running:
        yield lambda: list(map(rate, ways))


@contextmanager
def _production_rate() -> Iterator[Sampler]:
    with production.sending() as sender:
        yield lambda: [sender.rate(SENDS)]


@contextmanager
def _cluster_sends() -> Iterator[Sampler]:
    with senders.serving(3) as deployment, senders.blocking(deployment) as sender:
        yield lambda: unbatched.with_cost(deployment, SENDS, sender.rate)


@contextmanager
def _rest_results() -> Iterator[Sampler]:
    with deployed(1) as deployment:
        yield lambda: uvloop.run(fleet.measure(deployment, fleet.REST_WITH_RESULTS, seconds=1.0))


@contextmanager
def _replays() -> Iterator[Sampler]:
    with replaying() as conversations:
        yield lambda: [conversation.cpu_us_per_step() for conversation in conversations]


@contextmanager
def _submit_rates() -> Iterator[Sampler]:
    shapes = ((submit_many.BATCH, submit_many.BATCHES_IN_FLIGHT), (1, submit_many.REQUESTS_IN_FLIGHT))

    async def sample() -> list[float]:
        rates = []
        async with AsyncClient(running.address) as client:
            for batch, in_flight in shapes:
                rates.append(
                    await cluster.submit_rate(client, BATCHED_TASKS, batch=batch, in_flight=in_flight)
                )
                await client.list_tasks(limit=1)  # a read waits for the store's writes
        return rates

    with lab() as running:
        yield lambda: uvloop.run(sample())


@contextmanager
def _drain_rate() -> Iterator[Sampler]:
    async def sample() -> list[float]:
        async with AsyncClient(running.address) as client:
            await client.pause_queue(DEFAULT_QUEUE)
            await cluster.submit_rate(client, BATCHED_TASKS, batch=drain.BATCH, in_flight=1)
            total = (await client.stats()).completed_count + BATCHED_TASKS
            started_s = time.perf_counter()
            await client.resume_queue(DEFAULT_QUEUE)
            _, ended_s = await drain.completed_at_least(client, total, poll_s=0.01)
        return [BATCHED_TASKS / (ended_s - started_s)]

    with lab() as running:
        running.start_worker(concurrency=drain.CONCURRENCY)
        yield lambda: uvloop.run(sample())


@contextmanager
def _thread_tasks(task_type: str, count: int) -> Iterator[Sampler]:
    async def sample() -> list[float]:
        async with AsyncClient(running.address) as client:
            await client.pause_queue(DEFAULT_QUEUE)
            for _ in range(count // 1_000):
                await client.submit_tasks([Task(task_type)] * 1_000)
            total = (await client.stats()).completed_count + count
            cpu_s = sum(worker.cpu_times()[:2])
            started_s = time.perf_counter()
            await client.resume_queue(DEFAULT_QUEUE)
            _, ended_s = await drain.completed_at_least(client, total, poll_s=0.01)
        return [count / (ended_s - started_s), 1e6 * (sum(worker.cpu_times()[:2]) - cpu_s) / count]

    with lab() as running:
        app = "benchmarks.release.thread_tasks:app"
        worker = psutil.Process(running.start_worker("--kind", "thread", concurrency=4, app=app).pid)
        yield lambda: uvloop.run(sample())


@contextmanager
def _step_rate() -> Iterator[Sampler]:
    with lab() as running, workflows.serving(running.directory, running.address):
        yield lambda: [workflows.steps_per_second(workflows.run_on_tq)]


@contextmanager
def _function_rates() -> Iterator[Sampler]:
    with lab() as running, workflows.serving(running.directory, running.address):
        yield workflows.functions_per_second


@contextmanager
def _large_step_rates() -> Iterator[Sampler]:
    with lab() as running, workflows.serving(running.directory, running.address):
        yield workflows.large_steps_per_second


@contextmanager
def _signal_rate() -> Iterator[Sampler]:
    with unbatched.serving(1):
        yield lambda: [unbatched.signal_rate(tasks=100, signals=4)]


@contextmanager
def _emit_rate() -> Iterator[Sampler]:
    with lab() as running, closing(App(running.address)) as app:
        running.start_worker(concurrency=4, app="benchmarks.streams.tasks:app")
        yield lambda: [values_per_second(app, emit_many, 100_000)]


@contextmanager
def _result_latency(nodes: int) -> Iterator[Sampler]:
    with unbatched.serving(nodes):
        yield lambda: unbatched.p50_and_p99(unbatched.result_latencies_ms(300))


@contextmanager
def _start_latency() -> Iterator[Sampler]:
    with unbatched.serving(1):
        yield lambda: unbatched.p50_and_p99(unbatched.start_latencies_ms(300, rate_per_s=200))


@contextmanager
def _cluster_starts() -> Iterator[Sampler]:
    def p50_ms(total: int) -> float:
        return unbatched.p50_and_p99(unbatched.start_latencies_ms(total, rate_per_s=100))[0]

    with unbatched.serving(3) as deployment:
        yield lambda: unbatched.with_cost(deployment, 100, p50_ms)


@contextmanager
def _steady_load(rate_per_s: int, *worker_options: str) -> Iterator[Sampler]:
    with unbatched.serving(1, *worker_options) as deployment:
        yield lambda: uvloop.run(unbatched.steady_load(deployment, rate_per_s, seconds=4))


def _failover_ms() -> list[float]:
    return [1000 * mean(uvloop.run(kill_leaders(KILLS)).recoveries_s)]


def _waiting_memory_mb() -> list[float]:
    with lab() as running, Client(running.address) as client:
        for _ in range(100):
            client.submit_tasks([Task("noop", bytes(200))] * 1_000)
        client.list_tasks(limit=1)  # a read waits for the store's writes
        return [memory_of(running.broker).resident]


def _with_new_brokers(title: str, sample: Sampler) -> Measure:
    return Measure((title,), lambda: nullcontext(sample), samples_per_round=1, needs_warm_up=False)


MEASURES = {
    "send-time": Measure(
        ("`send` after a pause, with a worker, p50 in ms",), _send_time, samples_per_round=10
    ),
    "send": Measure(("`send` one at a time, per second",), partial(_send_rates, senders.blocking)),
    "startup": Measure(startup.TITLES, startup.sampling, samples_per_round=8),
    "production": Measure(("the same with TLS, a key, quotas and limits",), _production_rate),
    "connect": Measure(
        ("new clients that send one task, per second", "the same, on asyncio", "the same, on uvloop"),
        _connection_rates,
        samples_per_round=6,
    ),
    "senders": Measure(
        ("`asend` one at a time, per second", "Django's `enqueue`", "Celery's `apply_async`"),
        partial(_send_rates, senders.asynchronous, senders.with_django, senders.with_celery),
    ),
    "rest-results": Measure(
        ("REST senders that wait for each result: broker CPU per task, µs", "the same, tasks per second"),
        _rest_results,
        samples_per_round=2,
    ),
    "replay": Measure(
        (
            "worker CPU per replayed `astep`, µs",
            "the same, strict",
            "worker CPU per replayed step if every other one is a signal, µs",
            "the same, strict",
        ),
        _replays,
        samples_per_round=6,
    ),
    "many": Measure(
        ("submit in batches, per second", "submit with 256 in flight, per second"), _submit_rates
    ),
    "drain": Measure(("drain by one worker, per second",), _drain_rate),
    "threads": Measure(
        ("empty `def` tasks, per second", "worker CPU per task, µs"),
        partial(_thread_tasks, "noop", 10_000),
        samples_per_round=4,
    ),
    "sqlalchemy": Measure(
        ("`def` tasks with one SQLAlchemy transaction, per second", "worker CPU per task, µs"),
        partial(_thread_tasks, "query", 3_000),
        samples_per_round=4,
    ),
    "steps": Measure(("steps of 100 concurrent tasks, per second",), _step_rate),
    "functions": Measure(
        ("async tasks of three steps, per second", "the same with `def`", "tasks of one `ctx.acall`"),
        _function_rates,
    ),
    "large-steps": Measure(
        ("steps of one task that get 1 MB of text, per second", "the same, of numbers", "the same, of rows"),
        _large_step_rates,
    ),
    "signals": Measure(
        ("signals that wake one of 100 tasks, per second",), _signal_rate, samples_per_round=4
    ),
    "emits": Measure(("values emitted by one task, per second",), _emit_rate),
    "result": Measure(("send to result, p50 in ms", "the same, p99"), partial(_result_latency, 1)),
    "cluster": Measure(
        ("send to result on three nodes, p50 in ms", "the same, p99"), partial(_result_latency, 3)
    ),
    "cluster-send": Measure(("send one at a time on three nodes, per second", *COSTS), _cluster_sends),
    "cluster-calls": Measure(calls.TITLES, calls.sampling, samples_per_round=15, needs_node=True),
    "cluster-start": Measure(
        ("send to start on three nodes at 100 a second, p50 in ms", *COSTS), _cluster_starts
    ),
    "start": Measure(("send to start at 200 a second, p50 in ms", "the same, p99"), _start_latency),
    "cpu-100": Measure(
        ("broker CPU per task at 100 separate tasks a second, µs",),
        partial(_steady_load, 100),
        samples_per_round=1,
    ),
    "cpu-5000": Measure(
        ("broker CPU per task at 5,000 separate tasks a second, µs", "the rate that was reached"),
        partial(_steady_load, 5_000, "--concurrency", "256"),
        samples_per_round=1,
    ),
    "payloads": Measure(
        ("submit 3 GiB of payloads, MiB per second", "the same, written directly to a store"),
        lambda: nullcontext(write_rates),
        samples_per_round=1,
        needs_warm_up=False,
    ),
    "failover": _with_new_brokers(
        f"from the leader's kill to the next write, mean of {KILLS} in ms", _failover_ms
    ),
    "memory": _with_new_brokers("broker memory with 100,000 waiting tasks, MB", _waiting_memory_mb),
}
