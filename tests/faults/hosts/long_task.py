"""A task that outlasts the campaign, and notes each of its starts in the file that STARTS names."""

import os
import time

from celery import Celery

import tq

app = tq.App()
celery = Celery(broker=f"tq://{os.environ['TQ_BROKER_ADDR']}")


def long():
    with open(os.environ["STARTS"], "a") as starts:
        starts.write("started\n")
    time.sleep(3 * 3600)


app.task(name="long", queue=os.environ["QUEUE"])(long)
celery.task(name="long", acks_late=True)(long)
