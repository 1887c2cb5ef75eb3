"""The Celery application, for either broker. It has no result backend."""

import os
import socket

from celery import Celery
from celery.worker.consumer import Consumer

from benchmarks.peers.failures import systems
from benchmarks.peers.failures.workload import own_ledger, run_task

ADDRESS = os.environ["PEERS_ADDRESS"]
IS_RABBITMQ = ADDRESS.startswith("amqp:")

app = Celery("failures", broker=ADDRESS)
app.conf.update(systems.CELERY_SETTINGS, task_default_queue=systems.QUEUE)
if IS_RABBITMQ:
    _tcp = {getattr(socket, name): value for name, value in systems.AMQP_SOCKET_OPTIONS.items()}
    app.conf.update(systems.AMQP_SETTINGS)
    app.conf.broker_transport_options = {**systems.AMQP_TRANSPORT_OPTIONS, "socket_settings": _tcp}
    # No task has a countdown, and this step holds up a reconnecting worker while any listed node is down.
    Consumer.Blueprint.default_steps.remove("celery.worker.consumer.delayed_delivery:DelayedDelivery")


@app.task
def work(task: str) -> None:
    run_task(task, *own_ledger())


def send(task: str) -> None:
    work.apply_async((task,), **(systems.AMQP_SEND_OPTIONS if IS_RABBITMQ else {}))
