"""The worker's App, which appends the id of each task that it starts to the file in STARTS_FILE."""

import os
from pathlib import Path

from tq import App, current

app = App()


@app.fallback
async def note_start(payload: bytes) -> bytes:
    with Path(os.environ["STARTS_FILE"]).open("a") as starts:  # noqa: ASYNC230  one short line
        print(current().task_id, file=starts)
    return b""
