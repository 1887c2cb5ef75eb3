"""A task whose argument, step and result are offloaded, and the customer who checks what comes back."""

import random
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar
from uuid import UUID

import tq
from examples.document_pipeline.app import OFFLOAD_ABOVE_BYTES
from lab.processes import wait_until
from tests.faults.app.gates import Gate
from tq.app.tasks.function import Sender

VALUE_BYTES = OFFLOAD_ABOVE_BYTES + 1
OBJECTS_PER_TASK = 3
POLL_SECONDS = 0.4
FINISH_SECONDS_MAX = 240

T = TypeVar("T")


def mirror(value: bytes) -> bytes:
    """After the sleep, a new run reads the argument and the step from the store."""
    ctx = tq.current()
    reverse = ctx.step("reverse", lambda: value[::-1])
    ctx.sleep("wait", "1s")
    return value + reverse


def declare(app: tq.App) -> Sender[[bytes], bytes]:
    return app.task(name="large_values.mirror", max_retries=15, retry=tq.Retry(base="500ms"))(mirror)


class _Closed(Exception):
    """Ends the sender's thread."""


class LargeValues:
    """Sends one value after another, from now until `finish`. `store` is the directory of the objects."""

    def __init__(self, app: tq.App, store: Path, gate: Gate, rng: random.Random) -> None:
        self._task, self._store, self._rng = declare(app), store, rng
        self._gate = gate
        self._verified, self._problems = 0, list[str]()
        self._leaving, self._closed = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def finish(self) -> None:
        self._leaving.set()
        wait_until(
            lambda: not self._thread.is_alive(),
            FINISH_SECONDS_MAX,
            what=lambda: "a task with large values has not ended",
            every=POLL_SECONDS,
        )

    def close(self) -> None:
        self._closed.set()
        self._thread.join(FINISH_SECONDS_MAX)

    def evidence(self) -> dict[str, int]:
        return {"offloaded values that came back": self._verified}

    def judge(self) -> list[str]:
        verified, problems = self._verified, list(self._problems)
        if (objects := len(list(self._store.glob("?" * 64)))) < verified * OBJECTS_PER_TASK:
            problems.append(f"{verified} tasks with large values left only {objects} objects in the store")
        return problems

    def _run(self) -> None:
        while not (self._leaving.is_set() or self._closed.is_set()):
            task_id = str(UUID(int=self._rng.getrandbits(128), version=4))
            try:
                self._check(task_id, self._rng.randbytes(VALUE_BYTES))
            except _Closed:
                return
            except tq.TqError as error:
                self._problems.append(f"task {task_id} with large values: {error!r}")
                return

    def _check(self, task_id: str, value: bytes) -> None:
        with self._gate.enter():
            handle = self._repeat(lambda: self._task.options(task_id=task_id).send(value))
        if self._repeat(lambda: handle.result(POLL_SECONDS)) == value + value[::-1]:
            self._verified += 1
        else:
            self._problems.append(f"task {task_id} returned another value than it was given")

    def _repeat(self, request: Callable[[], T]) -> T:
        """Repeat the request until its outcome is known."""
        while True:
            try:
                return request()
            except tq.BrokerUnavailable, tq.OutcomeUnknown, tq.QueueFull, TimeoutError:
                if self._closed.wait(POLL_SECONDS):
                    raise _Closed from None
