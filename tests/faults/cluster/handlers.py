"""What the campaign's workers run: `tq-worker tests.faults.cluster.handlers:app`."""

import asyncio
import os

from tests.faults.cluster.register import VARIABLE
from tq import App, current

app = App()


@app.handler("fenced")
async def fenced(payload: bytes) -> bytes:
    """Sleep for the milliseconds in the payload, write to the register, and return the fencing token.

    The token is returned even if the register rejected it: the broker must reject the stale result.
    """
    task = current()
    await asyncio.sleep(int(payload.split()[0]) / 1000)
    reader, writer = await asyncio.open_unix_connection(os.environ[VARIABLE])
    try:
        writer.write(f"{task.task_id} {task.token} {os.getpid()}\n".encode())
        await reader.readline()
    finally:
        writer.close()
    return b"%d" % task.token
