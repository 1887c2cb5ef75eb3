"""The soak's Celery application, which has tq as its broker and its result backend."""

import hashlib
import os

from celery import Celery

_URL = f"tq://{os.environ['TQ_BROKER_ADDR']}?tls=1"

app = Celery("soak", broker=_URL, backend=_URL, set_as_current=False)
app.conf.update(task_acks_late=True, result_expires=int(os.environ["SOAK_RETENTION_S"]))


@app.task(name="celery.digest", shared=False)
def celery_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
