"""Registrations that commit after their outcome was reported as unknown."""

import asyncio

import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tq.broker.replication.memory import MemoryLog
from tq.errors import OutcomeUnknown
from tq.messages import GetTask, ListWorkers, Register, ResumeQueue
from tq.model.ids import new_id
from tq.model.task import PENDING


class BelatedLog(MemoryLog):
    """A log that can commit its last failed proposal later."""

    def propose(self, data: bytes) -> asyncio.Future[int]:
        if self.fails_next:
            self._belated = data
        return super().propose(data)

    def commit_belated(self) -> None:
        self.entries.append(self._belated)
        self._on_commit(len(self.entries), self._belated)


async def test_late_committed_session_is_closed_after_the_grace_period() -> None:
    """Otherwise every task leased to it would time out."""
    log = BelatedLog()

    async with running_engine(log=log) as engine:
        log.fails_next = True
        worker = FakePeer()
        with pytest.raises(OutcomeUnknown):
            await engine.call(Register(new_id(), "w1", ("default",), ("echo",), 1), worker)
        engine.backend.disconnected(worker)
        log.commit_belated()
        engine.backend.default._sweep()
        [task_id] = await engine.submit(spec())
        assert (await engine.call(GetTask(task_id))).state == PENDING
        engine.clock.advance(5_000)
        engine.backend.default._sweep()
        await engine.call(ResumeQueue("default"))  # commits after the session is closed
        assert (await engine.call(ListWorkers())).workers == ()
