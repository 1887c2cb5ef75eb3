"""Celery tasks that call `delay` finish on a full broker, under each kind of worker."""

import pytest

from lab.processes import TCP_ONLY, Process, broker_address, program
from tests.support.brokers import start_broker
from tests.support.waiting import wait_until
from tq import Client

LIMIT = 20
PAGES = 18
CRAWL = """
import os
from celery import Celery
import tq.integrations.celery.register

app = Celery("crawl", broker=os.environ["CRAWL_URL"])

@app.task(name="leaf")
def leaf(): ...

@app.task(name="page")
def page():
    leaf.delay()
    leaf.delay()

if __name__ == "__main__":
    for _ in range(int(os.environ["PAGES"])):
        page.delay()
"""
WORKERS = {
    "prefork": ["celery", "-A", "crawl", "worker", "-P", "prefork", "-c", "2", "--prefetch-multiplier", "1"],
    "threads": ["celery", "-A", "crawl", "worker", "-P", "threads", "-c", "2", "--prefetch-multiplier", "1"],
    "tq-worker": ["tq-worker", "crawl:app", "--concurrency", "2"],
}


@pytest.mark.parametrize("kind", WORKERS)
def test_a_backlog_of_senders_finishes(tmp_path, kind):
    (tmp_path / "crawl.py").write_text(CRAWL)
    with start_broker(tmp_path, *TCP_ONLY, "--queue-depth-threshold", str(LIMIT)) as broker:
        address = broker_address(broker)

        def start(name, *arguments):
            env = {"CRAWL_URL": f"tq://{address}", "PAGES": str(PAGES)}
            log_path = tmp_path / f"{name}.log"
            return Process([program(name), *arguments], log_path=log_path, env=env, directory=tmp_path)

        with start("python", "crawl.py") as sender:
            assert sender.wait() == 0, sender.log_tail()
        with start(*WORKERS[kind]) as worker, Client(address) as client:
            wait_until(lambda: client.list_tasks(status="completed").total == 3 * PAGES, what=worker.log_tail)
