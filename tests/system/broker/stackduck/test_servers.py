"""Guarantees of the private test servers."""

import asyncio
import os
import signal
from threading import Thread

import asyncpg

from lab.processes import wait_until
from lab.servers import PostgresServer
from tests.support.waiting import DEADLINE_S

LOOK_SECONDS = 0.5


async def test_killed_postgres_is_gone_with_all_its_processes_and_starts_again_at_once() -> None:
    with PostgresServer(fsync=False) as server:
        connection = await asyncpg.connect(server.url)
        backend = connection.get_server_pid()
        os.kill(backend, signal.SIGSTOP)
        try:
            killing = Thread(target=server.kill)
            killing.start()
            await asyncio.to_thread(killing.join, LOOK_SECONDS)
            assert killing.is_alive(), "a process of the killed server is left, and holds its memory"
        finally:
            os.kill(backend, signal.SIGCONT)
        await asyncio.to_thread(killing.join, DEADLINE_S)
        assert not killing.is_alive()
        connection.terminate()
        await asyncio.to_thread(server.start)
        wait_until(server._is_ready, DEADLINE_S, what=lambda: "it does not answer")
