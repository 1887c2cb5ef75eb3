"""Sends a celery-singleton task twice, and prints the two ids."""

import os

from celery import Celery
from celery_singleton import Singleton

app = Celery("with_singleton", broker=os.environ["BROKER_URL"])
app.conf.singleton_backend_url = os.environ.get("REDIS_URL")


@app.task(name="refresh", base=Singleton)
def refresh():
    pass


if __name__ == "__main__":
    os.write(1, f"{refresh.delay().id} {refresh.delay().id}".encode())
