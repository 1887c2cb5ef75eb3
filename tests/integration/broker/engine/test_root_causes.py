"""Dead letters of workflows across a restart, and below the cluster version that finds root causes."""

from tests.integration.broker.engine.harness import running_engine, spec
from tests.integration.broker.engine.workflows import call, ref, send, settle
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.messages import AwaitStep, GetStats, GetTask, GroupDeadLetters, ListFailures, RetryMany
from tq.messages.workflows import CALL, CHAIN, GROUP
from tq.model.task import DEAD_LETTER, Cause
from tq.workflows.tree import Composite


async def fail_nested_member(engine):
    root = await send(engine, Composite(CHAIN, (Composite(GROUP, (call(),)),)))
    worker = await engine.worker()
    (delivery,) = await worker.delivered(1)
    await settle(engine, worker, delivery, cause=int(Cause.FATAL), error="KeyError: 'page'")
    assert (await engine.call(GetTask(root))).state == DEAD_LETTER
    return root


async def test_root_causes_are_still_counted_after_a_restart():
    store, log = MemoryStore(), MemoryLog()
    async with running_engine(store=store, log=log) as engine:
        root = await fail_nested_member(engine)

    async with running_engine(store=store, log=log) as engine:
        found = await engine.call(GroupDeadLetters())
        assert (found.total, found.scanned, found.propagated) == (1, 1, 2)
        assert [(group.run_id, group.run_type) for group in found.groups] == [(root, "tq.chain")]
        assert [each.task_type for each in (await engine.call(ListFailures())).failures] == ["echo"]
        await engine.call(RetryMany(fingerprint=found.groups[0].fingerprint))
        stats = await engine.call(GetStats())
        assert (stats.dead_letter_count, stats.propagated_count) == (0, 0)


async def test_left_work_does_not_split_a_group_of_dead_letters():
    async with running_engine() as engine:
        worker, reasons = await engine.worker(capacity=2), []
        for has_left_work in (True, False):
            (task_id,) = await engine.submit(spec())
            (task,) = await worker.delivered(1)
            if has_left_work:
                await send(engine, call(), ref(task, "book"))
                await settle(engine, worker, *await worker.delivered(1))
                await engine.call(AwaitStep(ref(task, "book"), CALL, is_cancelled=True))
            await settle(engine, worker, task, cause=int(Cause.FATAL), error="KeyError: 'page'")
            reasons.append((await engine.call(GetTask(task_id))).state_reason)

        found = await engine.call(GroupDeadLetters())

    assert ["the call 'book'" in reason for reason in reasons] == [True, False]
    assert (found.total, [group.error for group in found.groups]) == (2, ["fatal: KeyError: 'page'"])
