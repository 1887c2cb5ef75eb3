"""Run as a program, it is patched by the library that it is given and sends tasks from green threads."""

import os
import sys

if __name__ == "__main__" and sys.argv[1] == "eventlet":
    import eventlet

    eventlet.monkey_patch()
    green_map = eventlet.GreenPool().imap
elif __name__ == "__main__":
    import gevent.monkey
    import gevent.pool

    gevent.monkey.patch_all()
    green_map = gevent.pool.Group().imap

import threading

from celery import Celery, chord

DEADLINE_S = 120
"""This program runs outside the repository, so it cannot import the tests' deadline."""

app = Celery("green", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
arrived = set()


@app.task(name="meet")
def meet(number, count):
    """Returns only if `count` calls run at once."""
    arrived.add(number)
    while len(arrived) < count:
        threading.Event().wait(0.01)
    return number


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="retry_once", bind=True)
def retry_once(self):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    return "retried"


if __name__ == "__main__":
    outcomes = [
        sum(green_map(lambda number: meet.delay(number, 20).get(DEADLINE_S), range(20))),
        chord([total.s([n, n]) for n in range(5)], total.s()).delay().get(DEADLINE_S),
        retry_once.delay().get(DEADLINE_S),
        len(app.control.ping(timeout=DEADLINE_S, limit=1)),
    ]
    sys.stdout.write(str(outcomes))
