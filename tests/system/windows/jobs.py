"""The App of the workers on Windows. A task reports its progress through files in a directory."""

import asyncio
import ctypes
import faulthandler
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil

import tq

app = tq.App()
SLEEPER = [sys.executable, "-c", "import time; time.sleep(300)"]


def in_thread_and_process(function):
    for kind in ("thread", "process"):
        app.task(name=f"{function.__name__}_{kind}", kind=kind)(function)


@contextmanager
def reporting(directory):
    Path(directory, "started").touch()
    try:
        yield Path(directory, "go")
    finally:
        Path(directory, "unwound").touch()


@in_thread_and_process
def echo(text):
    return [sys.platform, text]


@app.task(name="echo_async")
async def echo_async(text):
    return [sys.platform, text]


@in_thread_and_process
def wait(directory):
    with reporting(directory) as go:
        while not go.exists():
            time.sleep(0.05)
    return os.getpid()


@app.task(name="wait_async")
async def wait_async(directory):
    with reporting(directory) as go:
        while not go.exists():  # noqa: ASYNC110  another process creates it
            await asyncio.sleep(0.05)


@in_thread_and_process
def command(directory):
    with subprocess.Popen(SLEEPER) as sleeper:
        Path(directory, f"{sleeper.pid}.pid").touch()


@app.task(name="command_async")
async def command_async(directory):
    sleeper = await asyncio.create_subprocess_exec(*SLEEPER)
    Path(directory, f"{sleeper.pid}.pid").touch()
    await sleeper.wait()


@app.task(name="is_alive")
def is_alive(pid):
    return pid in psutil.pids()


@in_thread_and_process
def crash():
    if tq.current().attempt == 1:
        faulthandler._sigsegv()
    return "recovered"


@in_thread_and_process
def hold_gil(seconds):
    ctypes.PyDLL("kernel32").Sleep(seconds * 1000)
    return tq.current().attempt


@app.task(name="loop")
async def loop():
    return type(asyncio.get_running_loop()).__name__


@app.task(name="durable")
def durable(directory):
    ctx = tq.current()
    ctx.step("once", lambda: Path(directory, "step").touch(exist_ok=False))
    Path(directory, "saved").touch()
    return ctx.wait_for_signal("go", timeout="1h")


@app.task(name="selector_loop")
def selector_loop():
    return asyncio.run(loop(), loop_factory=asyncio.SelectorEventLoop)
