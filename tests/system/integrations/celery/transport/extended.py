"""The shop, extended in the ways that add-ons extend `celery worker`."""

import os
import signal
import threading
import time

from celery import bootsteps, signals
from celery.worker.request import Request
from kombu import Consumer, Queue

from tests.system.integrations.celery.shop import FOREVER_S, app
from tq.worker.link.session_prefetch import START_SECONDS


def keeping_strategy(task, app, consumer):
    """Handles each request without the pool. Its argument says how."""

    def receive(message, body, ack, reject, callbacks):
        request = Request(message, on_ack=ack, on_reject=reject, app=app, task=task)
        signals.task_received.send(sender=consumer, request=request)
        consumer.timer.call_after(0, handle, (request,))

    def handle(request):
        (action,) = request.args
        if action == "accept":
            request.on_accepted(os.getpid(), time.monotonic())
        elif action == "reject":
            request.reject()
        elif action == "requeue" and not request.delivery_info["redelivered"]:
            request.reject(requeue=True)
        elif action != "keep":
            request.acknowledge()

    return receive


@app.task(name="kept", Strategy=staticmethod(keeping_strategy))
def kept(action): ...


class EagerRequest(Request):
    def on_accepted(self, pid, time_accepted):
        super().on_accepted(pid, time_accepted)
        self.acknowledge()


@app.task(name="eager", acks_late=True, Request=EagerRequest)
def eager():
    threading.Event().wait(FOREVER_S)


class SkippingRequest(Request):
    def revoked(self):
        self.acknowledge()
        return True


@app.task(name="skipped", Request=SkippingRequest)
def skipped(): ...


@app.task(name="poison", acks_late=True)
def poison():
    os.kill(os.getpid(), signal.SIGKILL)


@signals.worker_ready.connect
def start_slowly(**_):
    """The first message waits for long enough to be reported as prefetched."""
    threading.Event().wait(2 * START_SECONDS)


class PlainConsumer(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        queue = Queue(f"{app.conf.task_default_queue}.plain")
        return [Consumer(channel, [queue], on_message=lambda message: message.ack(), prefetch_count=1)]


app.steps["consumer"].add(PlainConsumer)
