"""Results of already finished tasks are sent to watchers in chunks."""

import asyncio
from threading import Event

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, spec
from tq.broker.engine.queries.watches import CHUNK_BYTES, CHUNK_TASKS
from tq.messages import GetTask, ListTasks, Settle, SettleItem, TaskEnded, Watch, Watching
from tq.model.ids import new_id
from tq.model.task import Cause

LONG = b"r" * (CHUNK_BYTES // 2)


class SlowPeer(FakePeer):
    """A peer with controllable backpressure."""

    is_behind = False


async def ended(engine: Engine, count: int, result: bytes) -> list[bytes]:
    worker = await engine.worker(capacity=count)
    task_ids = await engine.submit(*[spec() for _ in range(count)])
    tasks = await worker.delivered(count)
    await engine.call(
        Settle(tuple(SettleItem(task.task_id, task.token, Cause.DONE, result) for task in tasks)), worker
    )
    return task_ids


async def watch(engine: Engine, task_ids: list[bytes], peer: FakePeer) -> Watching:
    watching = await engine.call(Watch(tuple(task_ids)), peer)
    assert isinstance(watching, Watching)
    return watching


async def received(peer: FakePeer) -> list[bytes]:
    push = await peer.next()
    assert isinstance(push, TaskEnded)
    return [view.task_id for view in push.tasks]


@pytest.mark.parametrize(("count", "chunk", "result"), [(7, 2, LONG), (1_200, CHUNK_TASKS, b"r")])
async def test_results_beyond_one_chunk_follow_in_order(
    engine: Engine, count: int, chunk: int, result: bytes
) -> None:
    peer, unknown = FakePeer(), [new_id(), new_id()]
    task_ids = await ended(engine, count, result)
    watching = await watch(engine, [*task_ids, *unknown], peer)
    found = [view.task_id for view in watching.ended]
    assert len(found) == chunk
    assert watching.unknown == tuple(unknown)
    while len(found) < count:
        found += await received(peer)
    assert found == task_ids


async def test_others_are_answered_between_the_chunks(engine: Engine) -> None:
    peer = FakePeer()
    task_ids = await ended(engine, 20, LONG)
    watching = engine.begin(Watch(tuple(task_ids)), peer)
    await engine.call(GetTask(task_ids[0]))
    reply = await watching
    await engine.call(ListTasks(limit=1))
    assert isinstance(reply, Watching)
    found = [view for push in peer.pushes if isinstance(push, TaskEnded) for view in push.tasks]
    assert len(reply.ended) + len(found) < len(task_ids)


async def test_a_peer_that_does_not_read_is_sent_no_more_until_it_does(engine: Engine) -> None:
    peer = SlowPeer()
    peer.is_behind = True
    task_ids = await ended(engine, 6, LONG)
    first = await watch(engine, task_ids, peer)
    for _ in range(5):
        await engine.call(ListTasks(limit=1), peer)
    assert peer.pushes == []
    peer.is_behind = False
    found = [view.task_id for view in first.ended] + await received(peer) + await received(peer)
    assert found == task_ids


async def test_disconnect_stops_further_reads(engine: Engine) -> None:
    peer = FakePeer()
    task_ids = await ended(engine, 6, LONG)
    await watch(engine, task_ids, peer)
    engine.backend.disconnected(peer)
    for _ in range(5):
        await engine.call(ListTasks(limit=1))
    assert peer.pushes == []


async def test_tasks_of_two_watches_of_one_peer_are_all_reported(engine: Engine) -> None:
    peer = FakePeer()
    task_ids = await ended(engine, 10, LONG)
    found = []
    for half in (task_ids[:5], task_ids[5:]):
        found += [view.task_id for view in (await watch(engine, half, peer)).ended]
    while len(found) < len(task_ids):
        found += await received(peer)
    assert sorted(found) == sorted(task_ids)


class AskedPeer(FakePeer):
    """Behind until `reads` is set; `asked` records a backpressure check after that."""

    def __init__(self) -> None:
        super().__init__()
        self.reads = False
        self.asked = asyncio.Event()

    @property
    def is_behind(self) -> bool:
        if self.reads:
            self.asked.set()
        return not self.reads


async def test_overlapping_watches_send_each_result_once(engine: Engine) -> None:
    """Only one send loop may run per peer."""

    peer, disk_goes_on = AskedPeer(), Event()
    task_ids = await ended(engine, 10, LONG)
    found = [view.task_id for view in (await watch(engine, task_ids[:4], peer)).ended]
    engine.disk.run(disk_goes_on.wait)
    other = engine.begin(GetTask(task_ids[0]), FakePeer())
    peer.reads = True
    await peer.asked.wait()
    watching = asyncio.ensure_future(watch(engine, task_ids[4:], peer))
    await asyncio.sleep(0)
    disk_goes_on.set()
    await other
    found += [view.task_id for view in (await watching).ended]
    while len(found) < len(task_ids):
        found += await received(peer)
    assert sorted(found) == sorted(task_ids)
