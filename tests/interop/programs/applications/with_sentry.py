"""Initializes Sentry in `celeryd_init`, as its guide for Celery does."""

import os

import sentry_sdk
from celery import Celery, signals

app = Celery("with_sentry", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


@signals.celeryd_init.connect
def init_sentry(**_):
    sentry_sdk.init(dsn=os.environ["LOCAL_DSN"], traces_sample_rate=1.0)


@app.task(name="divide")
def divide(a, b):
    return a / b
