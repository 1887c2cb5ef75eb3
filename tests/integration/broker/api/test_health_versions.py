"""`takes_tasks` of a full broker keeps, for each client, the meaning that its release gave it."""

import asyncio
import subprocess

import httpx

from tests.support.nodes import node
from tests.support.release import extract_release
from tq import AsyncClient
from tq.config import load_broker

PROGRAM = "import sys, tq; print(tq.Client(sys.argv[1]).health().takes_tasks)"


async def test_a_full_broker_takes_tasks_only_for_a_client_of_0_2_0(tmp_path):
    release = extract_release(tmp_path / "release", "0.2.0")
    flags = {"host": "127.0.0.1", "port": "0", "rest-port": "0", "grpc-port": "none"}
    broker = node(load_broker(None, {}, flags | {"data-dir": tmp_path / "data", "queue-depth-threshold": 1}))
    addresses = await broker.start()
    try:
        async with AsyncClient(addresses["tcp"]) as client, httpx.AsyncClient(trust_env=False) as http:
            await client.submit_task("t", b"")
            assert not (await client.health()).takes_tasks
            assert (await http.get(f"http://{addresses['rest']}/health")).json()["takes_tasks"] is False
        command = [*release.python, "-c", PROGRAM, addresses["tcp"]]
        assert await asyncio.to_thread(subprocess.check_output, command, text=True) == "True\n"
    finally:
        await broker.stop(asyncio.Event())
