"""A worker under a tracer or profiler. Runs in a subprocess, because a failure stalls every thread."""

import asyncio
import socket
import subprocess
import sys
import threading
from queue import SimpleQueue
from select import select

import pytest
import uvloop

from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S
from tq import App
from tq.app.context import current
from tq.model.task import Cause

LARGE_BYTES = 32 * 1024 * 1024
"""Half of it is more than a socket holds."""


@pytest.mark.parametrize("hook", ["settrace", "setprofile"])
@pytest.mark.parametrize("executor", ["thread", "async"])
def test_worker_survives_a_handler_that_blocks_right_after_a_stop(executor: str, hook: str) -> None:
    subprocess.run([sys.executable, "-m", __name__, executor, hook], check=True, timeout=DEADLINE_S)


async def scenario(executor: str) -> None:
    app = App()
    near, far = socket.socketpair()
    near.settimeout(DEADLINE_S)  # without one the kernel sends all of it in one call
    fate: SimpleQueue[str] = SimpleQueue()

    @app.handler("thread")
    def blocks_late(_: bytes) -> bytes:
        try:
            while not current().cancelled:
                select([near], [], [], 0.01)
            select([near], [], [], 0.02)  # so it is seen to run once more after the stop
            near.sendall(bytes(LARGE_BYTES))  # wakes whenever there is room, and runs no Python code
            while True:
                pass
        except BaseException as error:
            fate.put(type(error).__name__)
            near.close()  # on a busy machine, the stop can come before anything is sent
            raise

    @app.handler("async")
    async def blocks_its_loop_late(payload: bytes) -> bytes:
        return blocks_late(payload)

    async with running_worker(app) as it:
        outcome = await it.broker.settlement(it.broker.submit(executor, timeout_ms=500))
        assert outcome.cause == Cause.TIMEOUT
        await asyncio.to_thread(far.recv, LARGE_BYTES // 2, socket.MSG_WAITALL)
        await asyncio.to_thread(far.recv, LARGE_BYTES // 2, socket.MSG_WAITALL)
        assert await asyncio.to_thread(fate.get) == "Stopped"


def observe(*_: object) -> object:
    return observe


if __name__ == "__main__":
    for module in (sys, threading):
        getattr(module, sys.argv[2])(observe)
    uvloop.run(scenario(sys.argv[1]))
