"""The App. With TASK_KEY, 64 hexadecimal digits, the broker sees no argument or result in plain text.

With OFFLOAD_URL, large values go to that object store.
"""

import os

import tq

OFFLOAD_ABOVE_BYTES = 64 * 1024
_KEY, _STORE = os.environ.get("TASK_KEY"), os.environ.get("OFFLOAD_URL")

app = tq.App(
    send_timeout="10s",
    on_exhausted="park",
    encryption=tq.Encryption(keys={"k1": bytes.fromhex(_KEY)}) if _KEY else None,
    offload=tq.Offload(_STORE, above=OFFLOAD_ABOVE_BYTES) if _STORE else None,
)
