"""What an application's receivers, bootsteps and commands see of `tq-worker`."""

import os
import socket
import time
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple

from celery.worker import state
from kombu.asynchronous.timer import Timer
from kombu.serialization import prepare_accept_content

from tq.host import resource_usage
from tq.integrations.celery.tq_worker.events import Events
from tq.worker.framework import RunningWorker, WorkerFlags

_RUSAGE_FIELDS = """utime stime maxrss ixrss idrss isrss minflt majflt nswap inblock oublock msgsnd msgrcv
    nsignals nvcsw nivcsw""".split()  # noqa: SIM905


class _Pool(NamedTuple):
    app: Any
    num_processes: int


class Node:
    """Stands in for both Celery's worker and its consumer.

    It has only the attributes that can be true here, so code that needs another one raises AttributeError.
    """

    pool_cls = "tq"
    state = state
    worker: RunningWorker
    """The running tq worker, which only the main process has."""

    def __init__(self, app: Any, flags: WorkerFlags) -> None:
        self.app = app
        self.hostname = f"tq-{flags.pid}@{socket.gethostname()}"
        self.concurrency = flags.concurrency
        self.max_tasks_per_child: int | None = None
        self.controller = self.consumer = self
        self.event_dispatcher = Events(self.hostname, has_task_events=app.conf.worker_send_task_events)
        self.steps: list[Any] = []
        self.timer = Timer()
        """Celery's timer.

        `Bootsteps` runs it in the main process. In a child it stands still, as in the prefork pool.
        """
        self.pool = _Pool(app, flags.concurrency)
        self._started_s = time.monotonic()

    def __str__(self) -> str:
        return self.hostname

    @cached_property
    def accepted_content(self) -> set[str]:
        return set(prepare_accept_content(self.app.conf.accept_content))

    @property
    def task_consumer(self) -> SimpleNamespace:
        served = self.app.amqp.queues.consume_from
        return SimpleNamespace(queues=[served[name] for name in self.worker.queues if name in served])

    def reset_rate_limits(self) -> None:
        """There is nothing to reset, because each task reads its limit as it starts."""

    def stats(self) -> dict[str, Any]:
        conf = self.app.conf
        with self.app.connection_for_read() as connection:
            broker = {name: value for name, value in connection.info().items() if name != "password"}
        return {
            "total": dict(state.total_count),
            "pid": os.getpid(),
            "clock": str(self.app.clock),
            "uptime": round(time.monotonic() - self._started_s),
            "pool": {
                "implementation": "tq-worker",
                "max-concurrency": self.concurrency,
                "processes": sorted(self.worker.child_pids),
                "max-tasks-per-child": self.max_tasks_per_child or "N/A",
                "put-guarded-by-semaphore": False,
                "timeouts": (conf.task_soft_time_limit or 0, conf.task_time_limit or 0),
                "writes": "N/A",
            },
            "broker": broker,
            "prefetch_count": self.concurrency + self.worker.prefetch_limit,
            "rusage": resource_usage(_RUSAGE_FIELDS),
        }
