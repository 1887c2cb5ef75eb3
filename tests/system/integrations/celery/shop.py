"""The Celery application under test. SHOP_URL names the broker."""

import json
import os
import signal
import threading
import time
from pathlib import Path

from celery import Celery, chord
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue
from kombu.common import Broadcast

FOREVER_S = 600


def make_app(url, queue="celery", backend=None):
    app = Celery("shop", broker=url, backend=backend or url, set_as_current=False)
    app.conf.update(
        task_default_queue=queue,
        task_queues=[
            Queue(queue),
            Queue(f"{queue}.orders", Exchange(f"{queue}.topic", "topic"), "order.#"),
            Broadcast(f"{queue}.all"),
        ],
        accept_content=["json", "msgpack"],
    )

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    add_quick_tasks(app, task)
    add_blocking_tasks(app, task)
    add_queries(task)
    return app


def add_queries(task):
    def fetch():
        if Path(os.environ.get("SHOP_FAULT", "no such file")).exists():
            raise ConnectionError("the database refused")
        time.sleep(0.05)
        return "rows"

    @task()
    def query():
        return fetch()

    @task(autoretry_for=(ConnectionError,), default_retry_delay=0.2)
    def query_with_retries():
        return fetch()

    @task(throws=(ConnectionError,))
    def query_that_throws():
        return fetch()


def add_quick_tasks(app, task):
    @task()
    def add(a, b):
        return a + b

    @task()
    def total(numbers):
        return sum(numbers)

    @task(bind=True)
    def fan_out(self, count):
        return self.replace(chord([add.s(n, n) for n in range(count)], app.signature("total")))

    @task()
    def read(path):
        return Path(path).read_text()

    @task(bind=True, max_retries=2, default_retry_delay=0.01)
    def retry_twice(self):
        if self.request.retries < 2:
            raise self.retry()
        return self.request.retries

    @task(bind=True)
    def retry_later(self):
        raise self.retry(countdown=FOREVER_S)

    @task(bind=True, acks_late=True)
    def requeue_once(self):
        if not self.request.delivery_info["redelivered"]:
            raise Reject("not yet", requeue=True)
        return "again"

    @task()
    def ignore():
        raise Ignore

    @task()
    def crash():
        os.kill(os.getpid(), signal.SIGKILL)

    @task(rate_limit="10/s")
    def limited():
        return app.now().timestamp()


def add_blocking_tasks(app, task):
    def block(path):
        """Log the start, then wait unless this is a second run."""
        with Path(path).open("a+") as runs:
            is_first = runs.tell() == 0
            runs.write(f"{os.getpid()}\n")
        for _ in range(FOREVER_S * 100 * is_first):
            threading.Event().wait(0.01)
        return "second run"

    app.task(name="block", shared=False)(block)
    app.task(name="block_late", shared=False, acks_late=True)(block)

    @task()
    def catch_soft_limit(path):
        try:
            return block(path)
        except SoftTimeLimitExceeded:
            return "caught"

    @task(acks_late=True)
    def wait_for_removal(path):
        Path(path).write_text("started")
        while Path(path).exists():
            threading.Event().wait(0.01)


if "SHOP_URL" in os.environ:
    app = make_app(os.environ["SHOP_URL"], os.environ["SHOP_QUEUE"], os.environ.get("SHOP_BACKEND"))
    app.conf.update(json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
