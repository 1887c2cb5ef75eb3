"""Sends tasks with the SDK, and by REST if REST_URL is set. It reports the outcome of each send."""

import json
import os
import threading
import time
import uuid
from urllib.request import Request, urlopen

from shop import tasks
from shop.witness import report

SECONDS_MAX = 3_600
REST_TIMEOUT_S = 10


def sdk(number, key):
    task = {0: tasks.export, 4: tasks.order}.get(number % 8, tasks.receipt)
    return str(task.send(key).id)


def rest(number, key):
    body = json.dumps({"task_type": "receipt", "payload_json": [key]}).encode()
    headers = {"authorization": f"Bearer {os.environ['TQ_API_KEY']}", "content-type": "application/json"}
    with urlopen(Request(os.environ["REST_URL"], body, headers), timeout=REST_TIMEOUT_S) as reply:
        return json.load(reply)["task_id"]


def keep_sending(send, pause_s):
    for number in range(int(SECONDS_MAX / pause_s)):
        facts = {"way": send.__name__, "key": uuid.uuid4().hex, "began": time.time()}
        try:
            report("sent", id=send(number, facts["key"]), **facts)
        except Exception as error:  # noqa: BLE001  every failure counts
            report("failed", error=repr(error), **facts)
        time.sleep(pause_s)


if __name__ == "__main__":
    if "REST_URL" in os.environ:
        threading.Thread(target=keep_sending, args=(rest, 1), daemon=True).start()
    keep_sending(sdk, 0.4)
