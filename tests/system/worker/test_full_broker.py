"""Tasks that send tasks finish on a full broker, and their worker warns when they cannot."""

import sys
from contextlib import ExitStack

import msgpack
import pytest

from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker, start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client, QueueFull

LIMIT = 100
JOBS = """
import tq
app = tq.App()

@app.task(name="leaf")
def leaf(): ...

@app.task(name="plain")
def plain():
    leaf.send()
    leaf.send()

@app.task(name="in_process", kind="process")
def in_process():
    plain()

@app.task(name="awaited")
async def awaited():
    import asyncio
    await asyncio.gather(leaf.asend(), leaf.asend())

@app.task(name="bulk")
def bulk():
    app.submit_many([leaf.prepare(), leaf.prepare()])

@app.task(name="workflow")
def workflow():
    tq.group(leaf.s(), leaf.s()).send()

@app.task(name="durable")
def durable():
    tq.current().send("first", leaf.s())
    tq.current().send("second", leaf.s())

@app.batch(name="batched", size=2)
def batched(items: list[int]):
    for _ in items:
        plain()

@app.task(name="endless")
def endless():
    endless.send()
    endless.send()

@app.task(name="million")
def million():
    for _ in range(1_000_000):
        app.client.submit_task("unserved", queue="unserved", call_timeout=600)
"""


class Site:
    """A broker with a low limit, and the means to start a worker with four slots."""

    def __init__(self, directory, stack, address=None, command=()):
        self.directory = directory
        self.stack = stack
        if address is None:
            flags = (*TCP_ONLY, "--queue-depth-threshold", str(LIMIT))
            address = broker_address(stack.enter_context(start_broker(directory, *flags, command=command)))
        self.address = address
        self.client = stack.enter_context(Client(address))

    def send(self, name, count=1):
        payload = msgpack.packb([[1] if name == "batched" else [], {}])
        return [self.client.submit_task(name, payload, max_retries=0) for _ in range(count)]

    def start_worker(self, python=(sys.executable,)):
        (self.directory / "jobs.py").write_text(JOBS)
        command = [*python, "-m", "tq.worker.main", "jobs:app", "--concurrency", "4", "--log-format", "json"]
        env = {"TQ_BROKER_ADDR": self.address}
        worker = Process(command, log_path=self.directory / "worker.log", env=env, directory=self.directory)
        self.stack.callback(worker.kill)
        return worker

    def count(self, status, task_type=""):
        return self.client.list_tasks(status=status, task_type=task_type).total

    def until_leaves_ran(self, pages):
        self.client.wait_for_results(pages, DEADLINE_S)
        wait_until(lambda: self.count("completed", "leaf") == 2 * len(pages))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def warnings_of(worker):
    return list(worker.events('"sends_refused"'))


@pytest.mark.parametrize("name", ["plain", "in_process", "awaited", "bulk", "workflow", "durable", "batched"])
def test_a_backlog_of_senders_finishes(tmp_path, stack, name):
    site = Site(tmp_path, stack)
    pages = site.send(name, 45 if name == "workflow" else 80)
    if name == "workflow":  # each adds three tasks
        site.send("unserved", 50)

    worker = site.start_worker()

    site.until_leaves_ran(pages)
    assert not warnings_of(worker)
    assert not list(worker.events('"step_postponed"'))


def test_a_backlog_finishes_on_a_cluster(tmp_path, stack):
    cluster = start_cluster(tmp_path, stack, sections=lambda _: {"broker": {"queue_depth_threshold": LIMIT}})
    site = Site(tmp_path, stack, ",".join(map(cluster.address, [*cluster.followers(), cluster.leader()])))
    pages = site.send("plain", LIMIT - 10)

    site.start_worker()

    site.until_leaves_ran(pages)


def test_an_endless_crawl_stops_at_twice_the_limit_with_one_warning(tmp_path, stack):
    site = Site(tmp_path, stack)
    site.send("endless")

    worker = site.start_worker()

    wait_until(lambda: warnings_of(worker), what=worker.log_tail)
    assert LIMIT < site.count("pending") < 3 * LIMIT  # the worker may have returned prefetched tasks
    with pytest.raises(QueueFull):
        site.client.submit_task("leaf", call_timeout=2.5)  # each of the four slots is refused again meanwhile
    (warning,) = warnings_of(worker)
    assert "the limit must be raised" in warning["message"]
    assert "queue_depth_threshold" in warning["message"]


def test_one_task_that_sends_a_million_is_held_back_and_others_get_in(tmp_path, stack):
    site = Site(tmp_path, stack)
    (million,) = site.send("million")
    worker = site.start_worker()
    wait_until(lambda: warnings_of(worker), what=worker.log_tail)
    assert site.count("pending") == LIMIT + 100

    def gets_in():
        site.client.purge("pending", queue="unserved")
        try:
            return site.client.submit_task("other", queue="other", call_timeout=0.5)
        except QueueFull:
            return None

    wait_until(gets_in)
    wait_until(lambda: site.count("pending") == LIMIT)
    assert site.client.get_task(million).status == "in_progress"
