"""The App. With TASK_KEY, 64 hexadecimal digits, the broker sees no argument or result in plain text."""

import os

import tq

_KEY = os.environ.get("TASK_KEY")

app = tq.App(send_timeout="5s", encryption=tq.Encryption(keys={"k1": bytes.fromhex(_KEY)}) if _KEY else None)
