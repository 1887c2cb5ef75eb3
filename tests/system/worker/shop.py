"""An App as a user would write it, for tests with real processes."""

import asyncio
import hashlib
import multiprocessing
import os
import select
import subprocess
from pathlib import Path

from tq.app.app import App
from tq.app.context import current

app = App()


@app.task(max_retries=0)
async def greet(name: str, *, loud: bool = False) -> str:
    await asyncio.sleep(0)
    return f"HELLO {name.upper()}" if loud else f"hello {name}"


@app.task(max_retries=0)
def add(a: int, b: int) -> int:
    return a + b


@app.task(kind="process", max_retries=0)
def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def end_helpers() -> list[int]:
    """Run a forked pool and terminate a subprocess. Return the pool's result and the exit code."""
    with multiprocessing.get_context("fork").Pool(2) as pool:
        total = sum(pool.map(abs, [-1, -2]))
    with subprocess.Popen(["sleep", "3600"]) as program:
        program.terminate()
        return [total, program.wait()]


end_helpers_in_thread = app.task(name="shop.end_helpers_in_thread", max_retries=0)(end_helpers)
end_helpers_in_process = app.task(name="shop.end_helpers_in_process", kind="process", max_retries=0)(
    end_helpers
)


@app.task(max_retries=0)
def explode() -> None:
    raise ValueError("bang")


@app.task(max_retries=0)
async def wait_long() -> None:
    current().progress(0.5, "waiting")
    await asyncio.sleep(3600)


@app.task(max_retries=0)
def block_long() -> None:
    select.select([], [], [], 3600)


@app.task(kind="process", max_retries=0)
def tell_pid_and_block(path: str) -> None:
    Path(path).write_text(str(os.getpid()))
    select.select([], [], [], 3600)


@app.task(max_retries=0)
async def block_another_thread(path: str) -> None:
    await asyncio.to_thread(tell_pid_and_block, path)
