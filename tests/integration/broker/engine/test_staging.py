"""A large batch of tasks with flow control takes several entries, and stays atomic and in order."""

import pytest

from tests.integration.broker.engine.harness import spec
from tq.broker.engine.handlers.staging import KEYED_TASKS_MAX
from tq.broker.machine.handlers import submit
from tq.errors import BadRequest, OutcomeUnknown
from tq.messages import Claim, GetStats, ResumeQueue, Submit
from tq.model.task import PENDING, FlowSpec

COUNT = 2 * KEYED_TASKS_MAX + 1


def keyed(count, **fields):
    return tuple(spec(flow=FlowSpec(1, f"key{number}"), **fields) for number in range(count))


async def test_the_reply_covers_every_part_and_later_submits_follow_them(engine):
    tasks, later = keyed(COUNT), spec()
    await engine.submit(tasks[-1])
    index = engine.log.last_index

    submitting = engine.begin(Submit(tasks))
    await engine.submit(later)

    reply = submitting.result()
    assert reply.states == bytes([PENDING]) * COUNT
    assert [each[:2] for each in reply.existing] == [(COUNT - 1, tasks[-1].task_id)]
    assert engine.log.last_index - index >= 4
    worker = await engine.worker(capacity=0)
    leased = [task.task_id for _ in range(2) for task in (await engine.call(Claim(1_000), worker)).tasks]
    assert leased == [task.task_id for task in (tasks[-1], *tasks[:-1], later)]


async def test_a_rejected_batch_leaves_no_part(engine, monkeypatch):
    monkeypatch.setattr(submit, "QUEUE_TYPES_MAX", 1)

    with pytest.raises(BadRequest, match="pairs of queue and task type"):
        await engine.submit(*keyed(COUNT), spec("other"))

    assert (await engine.call(GetStats())).pending_count == 0


async def test_an_accepted_batch_is_completed_after_a_part_fails(engine, monkeypatch):
    propose, first_index = engine.log.propose, engine.log.last_index
    failures = [True]

    def fail_second_part(data, **options):
        if engine.log.last_index == first_index + 2 and failures:
            engine.log.fails_next = failures.pop()
        return propose(data, **options)

    monkeypatch.setattr(engine.log, "propose", fail_second_part)
    with pytest.raises(OutcomeUnknown):
        await engine.submit(*keyed(COUNT))

    engine.backend.default._sweep()
    await engine.call(ResumeQueue("other"))  # follows the missing part in the log
    assert (await engine.call(GetStats())).pending_count == COUNT
