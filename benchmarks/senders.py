"""Lone sends by `send`, `asend`, Django's `enqueue` and Celery's `apply_async`.

A default worker runs the tasks meanwhile, because their leases and results share commits with the sends. It
has an empty `def` function for every kind of sender, so that only the sending side differs.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from benchmarks.deployment import Deployment, deployed
from benchmarks.harness import ROOT, median
from benchmarks.unbatched import PAYLOAD, WAIT_S, call_times_s
from lab.processes import start_worker, wait_until
from tq import App, Client
from tq.model.task import DEFAULT_QUEUE

PAUSE_S = 0.009
"""With the send itself, this makes about 100 sends a second."""


def notify(payload: str, customer: int = 0) -> None:
    """The task. Django needs a function of a module."""


def discard(payload: bytes) -> bytes:
    """Stands in for Django's and Celery's task."""
    return b""


worker_app = App()
worker_app.task(name="noop")(notify)
worker_app.handler(f"{__name__}.notify")(discard)
worker_app.handler("echo")(discard)


class Sender(NamedTuple):
    """Measures one way to send. A measurement returns once the worker has completed its tasks.

    time_sends: given a number of sends and the pause before each, returns each one's duration in seconds.
    observer: reads the statistics of the sender's namespace.
    """

    time_sends: Callable[[int, float], list[float]]
    observer: Client

    @classmethod
    def calling(cls, send: Callable[[], object], observer: Client) -> Sender:
        return cls(partial(call_times_s, send), observer)

    def rate(self, total: int) -> float:
        """Sends a second, each right after the previous acknowledgement."""
        return total / sum(self._send(total, 0))

    def spaced_ms(self, total: int) -> float:
        """The median duration of a send that follows a pause, as in a web application."""
        return 1000 * median(self._send(total, PAUSE_S))

    def _send(self, total: int, pause_s: float) -> list[float]:
        expected = self.observer.stats().completed_count + total
        times_s = self.time_sends(total, pause_s)
        wait_until(
            lambda: self.observer.stats().completed_count >= expected,
            WAIT_S,
            what=lambda: f"the worker has not completed the tasks: {self.observer.stats()}",
        )
        return times_s


@contextmanager
def working(directory: Path, url: str, env: Mapping[str, str] | None = None) -> Iterator[None]:
    """Run the senders' worker for the block."""
    with start_worker(directory, url, f"{__name__}:worker_app", python_path=ROOT, env=env) as worker:
        worker.wait_for_event("ready")
        yield


@contextmanager
def serving(nodes: int) -> Iterator[Deployment]:
    with deployed(nodes) as deployment, working(deployment.directory, deployment.addresses):
        yield deployment


@contextmanager
def blocking(deployment: Deployment) -> Iterator[Sender]:
    with closing(App(deployment.addresses)) as app:
        task = app.task(name="noop")(notify)
        yield Sender.calling(lambda: task.send(PAYLOAD), app.client)


@contextmanager
def asynchronous(deployment: Deployment) -> Iterator[Sender]:
    async def time_sends(total: int, pause_s: float) -> list[float]:
        times_s = []
        for _ in range(total):
            if pause_s:
                await asyncio.sleep(pause_s)
            started_s = time.perf_counter()
            await task.asend(PAYLOAD)
            times_s.append(time.perf_counter() - started_s)
        return times_s

    with closing(App(deployment.addresses)) as app, asyncio.Runner() as runner:
        task = app.task(name="noop")(notify)
        try:
            yield Sender(lambda total, pause_s: runner.run(time_sends(total, pause_s)), app.client)
        finally:
            runner.run(app.aclose())


@contextmanager
def with_django(deployment: Deployment) -> Iterator[Sender]:
    """This configures Django, which a process can do only once."""
    import django
    from django.conf import settings

    backend = {
        "BACKEND": "tq.integrations.django.Backend",
        "OPTIONS": {"URL": f"tq://{deployment.addresses}"},
    }
    settings.configure(INSTALLED_APPS=["tq.integrations.django"], TASKS={"default": backend})
    django.setup()
    task = import_module("django.tasks").task(notify)
    with Client(deployment.addresses) as observer:
        yield Sender.calling(lambda: task.enqueue(PAYLOAD), observer)


@contextmanager
def with_celery(deployment: Deployment) -> Iterator[Sender]:
    from benchmarks.celery_app import make_app  # here, so that the worker does not load Celery

    with make_app(f"tq://{deployment.addresses}") as celery, Client(deployment.addresses) as observer:
        send = partial(celery.tasks["echo"].apply_async, (PAYLOAD,), queue=DEFAULT_QUEUE, ignore_result=True)
        yield Sender.calling(send, observer)
