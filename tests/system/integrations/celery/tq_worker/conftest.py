"""Runs the application in `probe` under either worker."""

import json
from contextlib import contextmanager
from typing import NamedTuple

import pytest
from celery import Celery

from tests.support.waiting import DEADLINE_S, wait_until

PROBE = "tests.system.integrations.celery.tq_worker.probe"


class Probe(NamedTuple):
    app: object
    worker: object
    node: str
    log_path: object

    def send(self, name, *args, kwargs=None, **options):
        return self.app.send_task(name, args, kwargs, **options)

    def command(self, name, **arguments):
        (reply,) = self.app.control.broadcast(name, arguments, [self.node], reply=True, timeout=DEADLINE_S)
        return reply[self.node]

    def records(self):
        return [
            json.loads(line) for line in self.log_path.read_text().splitlines(keepends=True) if "\n" in line
        ]


def probe_environment(site, queue, settings):
    return {"PROBE_LOG": str(site.directory / f"{queue}.jsonl"), "PROBE_SETTINGS": json.dumps(settings)}


@pytest.fixture(scope="package")
def start_probe(site):
    @contextmanager
    def start(queue, *flags, is_stock=False, module=PROBE, **settings):
        """Run one worker with one slot, on a queue of its own."""
        command = ["tq-worker", f"{module}:app", "--concurrency", "1"]
        if is_stock:
            command = ["celery", "-A", module, "worker", "-c", "1", "-n", f"{queue}@test"]
        log_path = site.directory / f"{queue}.jsonl"
        with (
            site.start(queue, *command, *flags, env=probe_environment(site, queue, settings)) as worker,
            Celery(broker=site.url, backend=site.url, set_as_current=False) as app,
        ):
            app.conf.task_default_queue = queue
            wait_until(
                lambda: site.worker_of(worker) and '"worker_ready"' in log_path.read_text(),
                what=worker.log_tail,
                every=0.05,
            )
            node = f"{queue}@test" if is_stock else f"tq-{worker.pid}@{site.worker_of(worker).host}"
            yield Probe(app, worker, node, log_path)

    return start
