"""Reads the ids of tasks, and prints those that do not complete in time, with the reason."""

import sys
import time

from shop.tasks import app
from tq import TqError

SECONDS_MAX = 150

if __name__ == "__main__":
    deadline = time.monotonic() + SECONDS_MAX
    for task_id in sys.stdin.read().split():
        try:
            app.client.wait_for_result(task_id, timeout=max(deadline - time.monotonic(), 1))
        except (TqError, TimeoutError) as error:
            print(task_id, *str(error).splitlines()[:1])
