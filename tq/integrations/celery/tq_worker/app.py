"""Turns a Celery application into an App, for `tq-worker proj.celery:app`."""

from __future__ import annotations

import logging
import os
import socket
import sys
from dataclasses import dataclass
from typing import Any

from celery import signals
from celery.app.trace import setup_worker_optimizations
from celery.exceptions import ImproperlyConfigured
from kombu.common import Broadcast

from tq import App, BadRequest
from tq.app.definition import ExecutorKind, Registry
from tq.integrations.celery.endpoint import endpoint_of, is_tq_url
from tq.integrations.celery.settings import check_settings, check_tq_worker_settings
from tq.integrations.celery.tq_worker.remote_control import RemoteControl
from tq.integrations.celery.tq_worker.runner import Runner

SWITCH_INTERVAL_S = 0.005
"""Python's default, as in `celery worker`. tq's shorter one preempts a thread in most Celery tasks, often
while it holds one of Celery's locks, and the others then queue behind it."""
_CHILD_MODULE = "tq.worker.executors.child"


@dataclass(eq=False)
class WorkerInfo:
    """The sender of Celery's worker signals."""

    app: Any
    hostname: str
    pool_cls: str = "tq"


class CeleryApp(App):
    """Runs every task in the Celery application's queues, by default in child processes.

    Tasks written for the prefork pool need not be thread-safe, so threads take `--kind thread`.
    """

    def __init__(self, celery: Any) -> None:
        """Import the tasks and send the start-up signals. Raises BadRequest for an unsupported setting."""
        url = celery.conf.broker_read_url or celery.conf.broker_url
        if not is_tq_url(url):
            raise BadRequest("the Celery application's broker_url must be a tq:// URL")
        settings = endpoint_of(url, celery.conf.broker_password).settings
        super().__init__(settings["addresses"], api_key=settings["api_key"], tls=settings["tls"])
        self._is_child = getattr(sys.modules["__main__"].__spec__, "name", "") == _CHILD_MODULE
        self._info = WorkerInfo(celery, _node_name(self._is_child))
        self._initialize(celery)
        self._queues = [each for each in celery.amqp.queues.values() if not isinstance(each, Broadcast)]
        self._runner = Runner(self._info, lambda: self.client)
        self._control = RemoteControl(self._runner, self._queues, is_child=self._is_child)
        self.fallback(self._runner.run)
        self.on_startup(self._start)
        self.on_shutdown(self._stop)

    def registry(self, kind: ExecutorKind = "auto") -> Registry:
        if kind == "async":
            raise BadRequest("Celery tasks are not coroutines; use --kind thread or --kind process")
        found = super().registry("process" if kind == "auto" else kind)
        return _CeleryRegistry(found, tuple(sorted(each.name for each in self._queues)))

    def _initialize(self, celery: Any) -> None:
        """Children are spawned, so each repeats what a forked one would inherit."""
        info = self._info
        celery.loader.init_worker()
        trace_log = logging.getLogger("celery.app.trace")
        if not trace_log.level and trace_log.getEffectiveLevel() == logging.INFO:
            trace_log.setLevel(logging.WARNING)  # as in `celery worker`; it would log every result
        signals.celeryd_init.send(sender=info.hostname, instance=info, conf=celery.conf, options={})
        setup_worker_optimizations(celery, info.hostname)
        if self._is_child:
            signals.worker_init.send(sender=info)
            celery.loader.init_worker_process()
            signals.worker_process_init.send(sender=None)
            return
        try:
            check_settings(celery)
            check_tq_worker_settings(celery)
        except ImproperlyConfigured as error:
            raise BadRequest(str(error)) from None
        signals.worker_init.send(sender=info)

    def _start(self) -> None:
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        self._control.start(on_ready=self._on_ready)

    def _on_ready(self) -> None:
        if not self._is_child:
            signals.worker_ready.send(sender=self._info)

    def _stop(self) -> None:
        self._control.stop()
        self._runner.close()
        if self._is_child:
            signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)
        else:
            self._info.app.loader.shutdown_worker()
            signals.worker_shutdown.send(sender=self._info)


class _CeleryRegistry(Registry):
    """Leaves out tq's `default` queue, whose tasks belong to other workers."""

    def __init__(self, registry: Registry, queues: tuple[str, ...]) -> None:
        super().__init__(registry)
        self._queues = queues

    @property
    def queues(self) -> tuple[str, ...]:
        return self._queues


def _node_name(is_child: bool) -> str:
    return f"tq-{os.getppid() if is_child else os.getpid()}@{socket.gethostname()}"
