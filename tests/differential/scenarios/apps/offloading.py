"""A task that takes, returns or saves a value which is large enough to be offloaded."""

from __future__ import annotations

import time
from typing import Any

import tq
from tests.differential.journal import Journal

LARGE = b"x" * 600_000
TIMEOUT_S = 3
"""During an outage, how long a task has to read its argument or, without retries, to write its value."""
RETRY_DELAY_S = 0.01


def register(app: tq.App, scenario: Any, journal: Journal) -> Any:
    name = scenario.name
    # A worker may try to read an argument until the task's timeout.
    timeout = TIMEOUT_S if scenario.trouble == "down" and scenario.value == "argument" else "10m"

    def produce() -> bytes:
        if scenario.trouble == "down" and not scenario.retries:
            tq.current().extend(TIMEOUT_S)
        return LARGE

    @app.task(name=name, queue=name, max_retries=scenario.retries, retry=[RETRY_DELAY_S], timeout=timeout)
    def transcribe(argument: bytes) -> bytes | int:
        journal.record("call", time.monotonic())
        if scenario.value == "argument":
            return len(argument)
        if scenario.value == "step":
            return len(tq.current().step("produce", produce))
        return produce()

    return transcribe
