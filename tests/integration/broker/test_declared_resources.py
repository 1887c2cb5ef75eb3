"""Every operation does what its row declares, and is admitted accordingly."""

import pytest

from tests.integration.broker.operations import RESERVE_MIB, Broker, every_operation
from tq import messages as m
from tq.broker.admission.disk_reserve import MIB
from tq.broker.engine.backend import EngineSettings
from tq.errors import BrokerUnavailable, QueueFull
from tq.protocol.operations import Resource, Route

STORES = Resource.NEW_DATA | Resource.RESERVE | Resource.UPKEEP


@pytest.fixture
def settings():
    return EngineSettings()


@pytest.fixture
async def broker(settings, monkeypatch, tmp_path):
    broker = Broker(settings, monkeypatch, tmp_path)
    await broker.prepare()
    yield broker
    await broker.engine.stop()
    assert not broker.engine.fatal


@every_operation
async def test_declaration_says_whether_it_writes_and_adds_tasks(broker, operation):
    index, unfinished = broker.engine.log.last_index, await broker.count_unfinished()

    assert await broker.refusal_of(operation) is None

    if operation.route is not Route.MEMBERSHIP:  # a single broker has none
        assert (broker.engine.log.last_index > index) == bool(operation.uses & STORES)
    assert (await broker.count_unfinished() > unfinished) == (Resource.TASKS in operation.uses)


@every_operation
@pytest.mark.parametrize("is_worker", [False, True], ids=["client", "worker"])
async def test_below_the_reserve_only_new_work_waits(broker, operation, is_worker):
    broker.set_free(RESERVE_MIB - 1)

    refusal = await broker.refusal_of(operation, is_worker=is_worker)

    is_output = is_worker and Resource.RESERVE in operation.uses
    assert (refusal is not None) == (Resource.NEW_DATA in operation.uses and not is_output)
    assert refusal is None or "persistence.disk_reserve_bytes" in refusal.text


@every_operation
async def test_on_a_nearly_full_disk_only_reads_and_upkeep_continue(broker, operation):
    broker.set_free(RESERVE_MIB // 5)

    refusal = await broker.refusal_of(operation, is_worker=True)

    assert (refusal is not None) == bool(operation.uses & (Resource.NEW_DATA | Resource.RESERVE))


async def test_emitted_values_need_room_for_a_callers_copy(broker):
    value = bytes(MIB * 3 // 4)
    broker.set_free(RESERVE_MIB // 2 + 4)

    with pytest.raises(BrokerUnavailable, match="6 MiB needed"):
        await broker.call(m.Emit(*broker.state.lease, 0, (value,)))
    await broker.call(m.SaveStep(m.StepRef(*broker.state.lease, "step", 1), value))


@every_operation
@pytest.mark.parametrize(
    "settings",
    [EngineSettings(max_queue_depth=1), EngineSettings(queue_depth_threshold=1)],
    ids=["queue", "broker"],
)
async def test_a_full_queue_refuses_exactly_the_operations_that_add_tasks(broker, operation, settings):
    refusal = await broker.refusal_of(operation)

    assert isinstance(refusal, QueueFull) == (Resource.TASKS in operation.uses)
    setting = "max_queue_depth" if settings.max_queue_depth else "queue_depth_threshold"
    assert refusal is None or f"broker.{setting}" in refusal.text
