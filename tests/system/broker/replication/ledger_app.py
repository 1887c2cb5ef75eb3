"""The application behind `ledger.Ledger`. Run as a program, it is the sender. A release runs it too."""

import os
import time
from pathlib import Path

import tq

UNFINISHED_MAX = 5
PAUSE_S = 0.04
TASKS_MAX = 10_000

directory = Path(os.environ["LEDGER_DIRECTORY"])
keys = {"old": b"old-key-" * 4, "new": b"new-key-" * 4}
arguments = os.environ["LEDGER_ENCRYPTION"]
encryption = eval(f"tq.Encryption({arguments})", {"tq": tq, **keys}) if arguments else None  # noqa: S307
app = tq.App(send_timeout=120, encryption=encryption)


@app.task(name="record", unique="{number}", unique_ttl="1h")
def record(number):
    with (directory / "runs").open("a") as runs:
        runs.write(f"{number}\n")


def send(name):
    """Send every number from 0, at most a little ahead of the workers. A failed send ends the program."""
    number = 0
    with (directory / f"{name}.acknowledged").open("a", buffering=1) as acknowledged:
        while number < TASKS_MAX and not (directory / f"{name}.stop").exists():
            unfinished = number - (directory / "runs").read_text().count("\n")
            if unfinished < UNFINISHED_MAX:
                acknowledged.write(f"{number} {record.send(number).id}\n")
                number += 1
            if unfinished >= -UNFINISHED_MAX:  # a sender that started later catches up without pauses
                time.sleep(PAUSE_S)


if __name__ == "__main__":
    send(os.environ["LEDGER_NAME"])
