"""Starting and stopping a complete in-process broker."""

import asyncio
import gc
import socket
from itertools import pairwise
from pathlib import Path

import pytest

from tests.integration.broker.api.serving import ProtocolClient
from tests.support.nodes import config, node
from tq.broker.lifecycle import EXIT_DAMAGED, EXIT_UNAVAILABLE, CannotStart
from tq.errors import BrokerUnavailable
from tq.messages import Deliver, Draining, GetTask, Register, Registered, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import PENDING, TaskSpec, TaskView
from tq.protocol.events import Welcomed

OBJECTS = 500_000
SCANNED_MAX = 250_000
"""Most new objects that one garbage collection may scan (about 40 ms)."""


async def dial(addresses: dict[str, str], role: str = "client") -> ProtocolClient:
    host, port = addresses["tcp"].split(":")
    peer = ProtocolClient(*await asyncio.open_connection(host, int(port)))
    peer.core.start_hello(role)
    peer.flush()
    await peer.next(Welcomed)
    return peer


@pytest.mark.parametrize("durability", ["strict", "relaxed"])
async def test_acknowledged_task_survives_a_restart(tmp_path: Path, durability: str) -> None:
    task = TaskSpec(new_id(), "t", b"kept")
    first = node(config(tmp_path, durability=durability))
    assert first.facts["durability"] == durability
    client = await dial(await first.start())
    assert isinstance(await client.ask(Submit((task,))), Submitted)
    stopping = asyncio.ensure_future(first.stop(asyncio.Event()))
    assert isinstance(await client.next_push(), Draining)
    assert isinstance(await client.close_reason(), BrokerUnavailable)
    await client.hang_up()
    await stopping

    second = node(config(tmp_path, durability=durability))
    addresses = await second.start()
    client, worker = await dial(addresses), await dial(addresses, "worker")
    view = await client.ask(GetTask(task.task_id, with_payload=True))
    assert isinstance(view, TaskView)
    assert (view.state, view.payload) == (PENDING, b"kept")
    register = Register(new_id(), "w1", ("default",), ("t",), 1)
    assert isinstance(await worker.ask(register), Registered)
    assert isinstance(await worker.next_push(), Deliver)
    await client.hang_up()
    await worker.hang_up()
    await second.stop(asyncio.Event())


async def test_garbage_collections_scan_a_bounded_number_of_new_objects(tmp_path: Path) -> None:
    made: list[list[object]] = []
    walks = [0]

    def note(phase: str, info: dict[str, int]) -> None:
        if phase == "start" and info["generation"]:
            walks.append(len(made))

    broker = node(config(tmp_path))
    await broker.start()
    gc.callbacks.append(note)
    try:
        # Long-lived tracked objects, like the records of unfinished tasks.
        made.extend([] for _ in range(OBJECTS))
    finally:
        gc.callbacks.remove(note)
    await broker.stop(asyncio.Event())
    walks.append(OBJECTS)
    assert max(end - start for start, end in pairwise(walks)) <= SCANNED_MAX


async def test_forced_stop_does_not_wait_for_requests(tmp_path: Path) -> None:
    broker = node(config(tmp_path))
    client = await dial(await broker.start())
    waiting = client.send(GetTask(new_id(), wait_ms=300_000))
    force_stop = asyncio.Event()
    force_stop.set()

    await broker.stop(force_stop)

    assert waiting
    await client.hang_up()


async def test_failed_bind_releases_the_data_directory(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(CannotStart) as caught:
        await node(config(tmp_path, taken.getsockname()[1])).start()
    assert caught.value.exit_code == EXIT_UNAVAILABLE

    broker = node(config(tmp_path))
    await broker.start()
    await broker.stop(asyncio.Event())


async def test_a_data_directory_in_use_is_refused(tmp_path: Path) -> None:
    broker = node(config(tmp_path))
    await broker.start()

    with pytest.raises(CannotStart) as caught:
        await node(config(tmp_path)).start()

    assert caught.value.exit_code == EXIT_UNAVAILABLE
    await broker.stop(asyncio.Event())


async def test_a_store_that_lost_a_file_is_refused(tmp_path: Path) -> None:
    broker = node(config(tmp_path))
    await broker.start()
    await broker.stop(asyncio.Event())
    (tmp_path / "data" / "store" / "CURRENT").unlink()

    with pytest.raises(CannotStart) as caught:
        await node(config(tmp_path)).start()

    assert caught.value.exit_code == EXIT_DAMAGED
