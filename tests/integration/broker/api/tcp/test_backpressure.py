"""A connection reports a slow reader to the backend, which can then defer output."""

from tests.integration.broker.api.serving import serving
from tests.support.waiting import async_wait_until
from tq.broker.admission.limits import MIB, Limits
from tq.broker.backend import PacedPeer
from tq.broker.output import budget
from tq.messages import Deliver, Register, Submit, TopicMessage
from tq.model.ids import new_id
from tq.model.task import TaskSpec


async def test_a_peer_that_does_not_read_is_behind_until_it_has() -> None:
    async with serving(Limits(out_high_bytes=64 * 1024, out_low_bytes=1024)) as api:
        worker, client = await api.dial("worker"), await api.dial()
        await worker.ask(Register(new_id(), "w", ("default",), ("t",), 16))
        [connection] = api.backend.workers
        assert isinstance(connection, PacedPeer)
        assert not connection.is_behind
        worker.stop_reading()
        tasks = tuple(TaskSpec(new_id(), "t", bytes(1024 * 1024)) for _ in range(15))
        await client.ask(Submit(tasks))
        await async_wait_until(lambda: connection.is_behind)

        worker.resume_reading()
        delivered = 0
        while delivered < len(tasks):
            push = await worker.next_push()
            assert isinstance(push, Deliver)
            delivered += len(push.tasks)
        await async_wait_until(lambda: not connection.is_behind)


async def test_a_peer_that_does_not_read_is_closed_early_when_the_budget_is_full(monkeypatch) -> None:
    monkeypatch.setattr(budget, "CONGESTED_UNREAD_MS", 100)
    limits = Limits(reply_bytes_total_max=MIB, out_high_bytes=64 * MIB, unread_ms=600_000, linger_ms=100)
    async with serving(limits) as api:
        (await api.dial()).stop_reading()
        (connection,) = api.server._connections
        for _ in range(16):
            connection.push(TopicMessage("topic", bytes(MIB)))

        await async_wait_until(lambda: api.counters.connections_closed["unread"])
        await async_wait_until(lambda: not api.service.output.is_full)
