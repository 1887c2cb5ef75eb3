"""Replaces threads as it is imported."""

import os

import eventlet
from celery import Celery

eventlet.monkey_patch()
app = Celery("patched_by_eventlet", broker=os.environ["BROKER_URL"])
