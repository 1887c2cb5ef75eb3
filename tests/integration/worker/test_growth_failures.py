"""A worker on automatic concurrency settles a failure during growth without using a retry."""

import threading

import pytest

from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App, Fatal
from tq.model.task import Cause
from tq.worker.concurrency.resources import Resources
from tq.worker.runtime import WorkerOptions
from tq.worker.worker_options import SLOTS_MIN


@pytest.mark.parametrize(("concurrency", "expected"), [("auto", Cause.RELEASED), (16, Cause.ERROR)])
async def test_only_automatic_growth_forgives_an_error_and_only_if_a_retry_is_allowed(
    monkeypatch, concurrency, expected
):
    monkeypatch.setattr(Resources, "has_room_to_grow", lambda self: True)  # the machine may be saturated
    monkeypatch.setattr(Resources, "is_memory_short", lambda self: False)
    app, started, may_end = App(), [], threading.Event()

    @app.handler("fail")
    def fail(payload):
        if payload == b"first":
            return
        started.append(payload)
        may_end.wait(DEADLINE_S)
        raise Fatal("never") if payload else ValueError("no connection")

    async with running_worker(app, WorkerOptions(concurrency=concurrency)) as it:
        await it.broker.settlement(it.broker.submit("fail", b"first"))  # until then, the type has four slots
        fatal = it.broker.submit("fail", b"fatal")
        keys = [it.broker.submit("fail", max_retries=1) for _ in range(2 * SLOTS_MIN)]
        without_retries = it.broker.submit("fail", max_retries=0)
        await async_wait_until(lambda: len(started) == len(keys) + 2)
        may_end.set()

        items = [await it.broker.settlement(key) for key in keys]
        assert {item.cause for item in items} == {expected}
        assert {item.awaits_retry for item in items} == {expected == Cause.RELEASED}
        assert all("ValueError: no connection" in item.error for item in items)
        assert (await it.broker.settlement(fatal)).cause == Cause.FATAL
        assert (await it.broker.settlement(without_retries)).cause == Cause.ERROR
