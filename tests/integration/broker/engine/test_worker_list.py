"""The sessions of one process count and are listed as one worker."""

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tq.messages import GetStats, Heartbeat, ListWorkers, Register, SetCapacity
from tq.model.ids import new_id


async def register(engine, task_type, capacity, batch_size=0, pid=7):
    peer = FakePeer()
    request = Register(new_id(), "w1", ("default",), (task_type,), capacity, pid=pid)
    await engine.call(request._replace(runs_batches=bool(batch_size), batch_size=batch_size), peer)
    return peer


async def rows(engine):
    return [(one.status, one.busy_slots, one.capacity) for one in (await engine.call(ListWorkers())).workers]


async def test_a_batch_handler_that_collects_ahead_adds_no_slot():
    async with running_engine() as engine:
        handler = await register(engine, "echo", 20, batch_size=10)
        await engine.call(Heartbeat(slots=2), handler)
        await engine.call(SetCapacity(30), handler)
        await engine.submit(*(spec() for _ in range(30)), spec("other"))
        stats = await engine.call(GetStats())

        assert await rows(engine) == [("active", 2, 2)]
        assert (stats.worker_count, stats.queues[0].unserved) == (1, ("other",))


async def test_a_worker_is_draining_only_when_all_its_sessions_are():
    async with running_engine() as engine:
        ordinary, handler = await register(engine, "plain", 4), await register(engine, "echo", 40, 10)
        await engine.call(SetCapacity(0), ordinary)
        assert await rows(engine) == [("active", 0, 4)]
        await engine.call(SetCapacity(0), handler)
        assert await rows(engine) == [("draining", 0, 0)]


async def test_a_process_is_counted_while_any_of_its_sessions_is_connected():
    async with running_engine() as engine:
        peers = [await register(engine, "plain", 4), await register(engine, "echo", 40, 10)]
        await register(engine, "plain", 1, pid=8)
        for peer, count in zip(peers, (2, 1), strict=True):
            engine.backend.disconnected(peer)
            assert (await engine.call(GetStats())).worker_count == engine.backend.measures().workers == count
        await engine.submit(spec("other"))  # it commits after the disconnects have withdrawn their slots
        assert await rows(engine) == [("disconnected", 0, 0), ("active", 0, 1)]
