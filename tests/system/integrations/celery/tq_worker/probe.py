"""An application that uses Celery's extension points, and appends what it sees to the file PROBE_LOG."""

import json
import logging
import os
import threading
from pathlib import Path

from celery import Celery, Task, bootsteps, signals
from celery.app import trace
from celery.exceptions import Ignore, Reject
from celery.result import EagerResult, allow_join_result
from celery.utils.dispatch import Signal
from celery.utils.log import get_task_logger
from celery.worker import state, strategy
from celery.worker.control import inspect_command
from celery.worker.request import Request
from click import Option

QUEUE = os.environ["SHOP_QUEUE"]
app = Celery("probe", broker=os.environ["SHOP_URL"], backend=os.environ["SHOP_URL"])
app.conf.update(task_default_queue=QUEUE, **json.loads(os.environ["PROBE_SETTINGS"]))
app.user_options["worker"].add(Option(["--flavour"], default="plain"))


def record(kind, *details):
    with open(os.environ["PROBE_LOG"], "a") as log:
        log.write(json.dumps([kind, *details]) + "\n")


def record_signal(signal, **arguments):
    record("signal", signal.name, sorted(arguments))


for each in vars(signals).values():
    if isinstance(each, Signal) and each is not signals.setup_logging:
        each.connect(record_signal)


@signals.celeryd_init.connect
def wrap_tracers(**_):
    """As Sentry does."""
    original = trace.build_tracer

    def build_tracer(name, *args, **kwargs):
        tracer = original(name, *args, **kwargs)
        return lambda *call: record("traced", name) or tracer(*call)

    trace.build_tracer = build_tracer


@signals.celeryd_after_setup.connect
def add_queue(instance, **_):
    instance.app.amqp.queues.select_add(f"{QUEUE}.added")


class RecordingHandler(logging.Handler):
    def emit(self, entry):
        if entry.name == __name__:
            record("logged", entry.getMessage())


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def add_handler(logger, **_):
    logger.addHandler(RecordingHandler())


class ConnectsSignals(bootsteps.Step):
    def __init__(self, parent, flavour, **_):
        self.flavour = flavour
        signals.task_prerun.connect(self.on_prerun)

    def on_prerun(self, **_):
        record("step", self.flavour)


class Disabled(bootsteps.StartStopStep):
    enabled = False

    def start(self, parent):
        record("started a disabled step")


app.steps["worker"] |= {ConnectsSignals, Disabled}


@inspect_command()
def running_names(_state):
    return [request.name for request in state.active_requests]


class RecordingRequest(Request):
    def on_accepted(self, *args, **kwargs):
        record("request", "on_accepted")
        super().on_accepted(*args, **kwargs)

    def on_failure(self, *args, **kwargs):
        record("request", "on_failure")
        super().on_failure(*args, **kwargs)


class Filtered(Task):
    def Strategy(self, task, app, consumer):  # noqa: N802
        default = strategy.default(task, app, consumer)

        def handle(message, body, ack, reject, callbacks):
            record("strategy", message.payload[0])
            if message.payload[0] == ["drop"]:
                return ack(logging.getLogger(__name__), ())
            return default(message, body, ack, reject, callbacks)

        return handle


@app.task(name="joins")
def joins():
    return EagerResult("id", 7, "SUCCESS").get()


@app.task(name="joins_deliberately")
def joins_deliberately():
    with allow_join_result():
        return joins()


@app.task(name="pid")
def pid():
    return os.getpid()


@app.task(name="echo", base=Filtered)
def echo(text):
    get_task_logger(__name__).warning(text)
    return text


@app.task(name="fail", Request=RecordingRequest)
def fail():
    raise KeyError("gone")


@app.task(name="retry_once", bind=True, default_retry_delay=0)
def retry_once(self):
    if not self.request.retries:
        raise self.retry()


@app.task(name="reject", acks_late=True)
def reject():
    raise Reject("no", requeue=False)


@app.task(name="ignore")
def ignore():
    raise Ignore


@app.task(name="block")
def block(path, mode=None):
    Path(path).write_text("started")
    while Path(path).exists():
        threading.Event().wait(0.01)
