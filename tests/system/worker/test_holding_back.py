"""Results of child processes are held back in the worker, while the children keep their queues."""

from tests.integration.worker.held_results import QUICK, holding_back
from tests.support.waiting import async_wait_until
from tq.model.task import Cause
from tq.worker.executors import processes


async def test_a_childs_results_share_a_settle_and_survive_its_crash(tmp_path, monkeypatch):
    async with holding_back("process", tmp_path, monkeypatch) as scene:
        keys = scene.deliver(QUICK, QUICK, (scene.gates[0], "crash"), QUICK)
        assert await scene.is_held(2)
        scene.open(0)
        assert await scene.causes(keys) == [Cause.DONE, Cause.DONE, Cause.CRASH, Cause.DONE]


async def test_a_child_keeps_its_queue_while_it_finishes_tasks(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "STALL_S", 3600)
    async with holding_back("process", tmp_path, monkeypatch) as scene:
        pool = scene.it.worker._parts.process_pool
        scene.deliver(QUICK, (scene.gates[0], False), (scene.gates[1], False), QUICK, QUICK)
        assert await scene.is_held(1)
        (child,) = pool.ready_children()
        before = {child: child.tasks_run}
        scene.open(0)
        await async_wait_until(lambda: child.tasks_run > before[child])

        pool._check_stalls(before)
        assert len(child.attempts) == 3
        pool._check_stalls({child: child.tasks_run})
        assert len(child.attempts) == 1
