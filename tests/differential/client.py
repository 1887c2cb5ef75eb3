"""Sends the tasks of a deployment's programs, and records how they end."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import tq
from tests.differential.application import deployment, directory, tasks
from tests.differential.journal import Journal
from tests.differential.programs import Program
from tests.support.waiting import DEADLINE_S


def run(program: Program) -> None:
    task = tasks[program]
    handles = (
        task.send_many([(item,) for item in range(program.items)]) if program.is_batch else [task.send()]
    )
    for handle in handles:
        try:
            ending = _await_ending(handle)
        except TimeoutError as error:
            raise TimeoutError(f"{program}\nhas not ended: {handle.info()!r}") from error
        Journal(directory, program).record("task", ending)


def _await_ending(handle: Any) -> dict[str, object]:
    try:
        result = repr(handle.result(timeout=DEADLINE_S))
    except tq.TaskFailed as error:
        result = type(error).__name__
    info = handle.info()
    if not info.succeeded and info.cause.name == "ERROR":
        result += f" from {info.error.partition(':')[0]}"  # messages may be reworded
    counters = {name: count for name, count in info.counters._asdict().items() if count}
    counters.pop("releases", None)  # a busy worker returns tasks that it has not started
    return {"state": info.status, "result": result, "attempts": counters}


if __name__ == "__main__":
    with ThreadPoolExecutor(deployment.programs_at_once) as threads:
        for programs in deployment.rounds:
            list(threads.map(run, programs))
