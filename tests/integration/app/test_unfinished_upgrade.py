"""A durable task that needs the next cluster version waits for it."""

from functools import partial

import pytest

from tests.support.logged import logged
from tq import App, current
from tq.broker.engine.backend import EngineSettings
from tq.broker.machine.commands import COMMANDS, AddWorkflowPart
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.testing.memory_broker import MemoryBroker
from tq.version import FLOOR_VERSION


@pytest.fixture
def tq_broker(monkeypatch):
    # Pretend that waits came with the newest version.
    monkeypatch.setitem(
        COMMANDS, AddWorkflowPart, COMMANDS[AddWorkflowPart]._replace(version=SUPPORTED_VERSION)
    )
    held = partial(EngineSettings, max_cluster_version=FLOOR_VERSION)
    monkeypatch.setattr("tq.testing.memory_broker.EngineSettings", held)
    with MemoryBroker() as broker:
        yield broker


def test_a_wait_for_a_result_is_postponed_until_the_version_has_risen(tq_app, tq_broker):
    app, effects = App(), []
    price = app.task(name="price")(lambda: 7)

    @app.task(max_retries=0)
    def order(price_id):
        current().step("charge", effects.append, "charge")
        return current().wait_for_result("price", price_id)

    async def finish_upgrade():
        tq_broker._backend.versions.allowed = SUPPORTED_VERSION
        tq_broker._backend.versions.raise_to(SUPPORTED_VERSION)

    handle = order.send(price.send().id)
    with logged() as kept:
        tq_app.run_for("1m")
    assert not handle.info().has_ended
    assert f"needs cluster version {SUPPORTED_VERSION}" in kept.lines("step_postponed")[0]["message"]

    tq_broker._in_thread(finish_upgrade())
    assert (tq_app.finish(handle), effects) == (7, ["charge"])
