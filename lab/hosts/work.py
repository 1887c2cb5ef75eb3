"""A task that appends the Unix time of each start to the file that STARTS names. It runs on any release."""

import os
import time

import tq

app = tq.App()


@app.task(name="tick", queue=os.environ["QUEUE"])
async def tick() -> None:
    with open(os.environ["STARTS"], "a") as starts:  # noqa: ASYNC230
        starts.write(f"{time.time()}\n")
