"""Has a celery-batches task on a queue of its own, beside an ordinary one."""

import os

from celery import Celery
from celery_batches import Batches

app = Celery("with_batches", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


@app.task(name="count", base=Batches, flush_every=3, flush_interval=300, queue="batches")
def count(requests):
    for request in requests:
        app.backend.mark_as_done(request.id, len(requests), request=request)


@app.task(name="add")
def add(a, b):
    return a + b


if __name__ == "__main__":
    results = [add.delay(1, 1), *(count.delay(number) for number in range(3))]
    os.write(1, str([result.get(300) for result in results]).encode())
