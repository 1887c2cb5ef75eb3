"""A worker that asks for more slots is reported while jobs wait for it."""

import pytest

from tests.system.broker.stackduck.serving import deployed
from tests.system.broker.stackduck.workers import at_work, submit
from tq.broker.stackduck.backend import admin
from tq.messages import GetStats, Heartbeat, ListWorkers


async def test_only_jobs_of_its_types_are_a_backlog(servers, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(admin, "STATS_AGE_MS", -1)
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, _ = await at_work(broker, "mail")
        await worker.ask(Heartbeat(running=1, needs_slots=True))

        for task_type, is_reported in (("other", False), ("mail", True)):
            await submit(broker, task_type, 1)
            assert (await broker.ask(GetStats())).workers_needing_slots == is_reported
            assert [each.needs_slots for each in (await broker.ask(ListWorkers())).workers] == [is_reported]
