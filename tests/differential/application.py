"""The App of one deployment, with a task for each of its programs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import tq
from tests.differential.deployments import DIRECTORY_VARIABLE, Deployment
from tests.differential.handlers import DELAY_S, AsyncHandlers, BlockingHandlers, Gate, NotRetried
from tests.differential.journal import Journal
from tests.differential.programs import Program, loads

directory = Path(os.environ[DIRECTORY_VARIABLE])
deployment = Deployment(directory.name, loads((directory / "programs.json").read_text()))
app = tq.App()
gate = Gate(deployment.gated_calls)


def register(program: Program) -> Any:
    form = AsyncHandlers if program.executor == "async" else BlockingHandlers
    handlers = form(program, Journal(directory, program), gate)
    options = {
        "queue": deployment.name,
        "kind": program.executor,
        "max_retries": program.retries,
        "retry": [DELAY_S],
        "no_retry_on": (NotRetried,),
        "timeout": "10m",
    }
    if program.is_batch:
        # What a batch that raises does depends on its items, so it waits for all of them.
        wait = "10m" if program.shape == "batch that raises" else DELAY_S
        return app.batch(name=program.name, size=program.items, wait=wait, **options)(handlers.batch)
    if program.shape == "child tasks":
        handlers.child = app.task(name=f"{program.name}-child", **options)(handlers.work)
    return app.task(name=program.name, **options)(handlers.task)


tasks = {program: register(program) for program in deployment.programs}
