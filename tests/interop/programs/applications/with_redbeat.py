"""Keeps its schedule in Redis with RedBeat, and its tasks in tq."""

import os
from pathlib import Path

from celery import Celery

app = Celery("with_redbeat", broker=os.environ["BROKER_URL"])
app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
app.conf.beat_max_loop_interval = 1
app.conf.beat_schedule = {"configured": {"task": "tick", "schedule": 1, "args": ["configured"]}}
if "REDIS_URL" in os.environ:
    app.conf.redbeat_redis_url = os.environ["REDIS_URL"]


@app.task(name="tick")
def tick(name):
    Path(name).touch()


if __name__ == "__main__":
    from redbeat import RedBeatSchedulerEntry

    RedBeatSchedulerEntry("added", "tick", 1, args=["added"], app=app).save()
