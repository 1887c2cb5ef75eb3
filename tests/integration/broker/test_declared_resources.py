"""Every operation does what its row declares, and is admitted accordingly."""

import shutil
from types import SimpleNamespace

import pytest

from tests.integration.broker.engine.harness import Engine, spec
from tests.support.samples import SAMPLES
from tq import messages as m
from tq.broker.admission.disk_reserve import MIB, DiskReserve
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess
from tq.broker.awaiting import awaited
from tq.broker.engine.backend import EngineSettings
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.replication.memory import MemoryLog
from tq.broker.service import Caller, Service
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock
from tq.errors import BrokerUnavailable, QueueFull, TqError, Unsupported
from tq.ids import new_id
from tq.protocol.operations import OPERATIONS, Resource, Route

RESERVE_MIB = 100
STORES = Resource.NEW_DATA | Resource.RESERVE | Resource.UPKEEP

every_operation = pytest.mark.parametrize(
    "operation", OPERATIONS.values(), ids=lambda each: each.request.__name__
)


class Broker:
    """A service and an engine with a running, a waiting and a cancelled task, a worker and a schedule."""

    def __init__(self, settings, monkeypatch, path):
        self._volume = shutil.disk_usage(path)
        self._free_mib = 100_000
        monkeypatch.setattr(
            shutil, "disk_usage", lambda _: self._volume._replace(total=2**40, free=self._free_mib * MIB)
        )
        self.engine = Engine(MemoryStore(), MemoryLog(), ManualClock(), settings)
        disk = DiskReserve(str(path), RESERVE_MIB * MIB, self.engine.clock.monotonic_ms, None)
        admission = Admission(Limits(queue_depth_max=settings.queue_depth_threshold or 1000))
        self._service = Service(
            self.engine.backend,
            OpenAccess(),
            admission,
            RequestCounters(),
            self.engine.fatal.append,
            disk=disk,
        )

    async def prepare(self):
        await self.engine.backend.start()
        self.principal = await awaited(lambda done: self._service.authenticate("", done))
        state = self.state = SimpleNamespace(session=new_id(), new=spec())
        (state.cancelled,) = await self.engine.submit(spec())
        register = m.Register(state.session, "w", ("default",), ("echo",), 1)
        await self.call(register)
        state.revoked = (await self.engine.peer.delivered(1))[0][:2]
        await self.call(m.Cancel(state.cancelled, force=True))
        assert isinstance(await self.engine.peer.next(), m.Abort)
        await self.call(register._replace(holds=(state.revoked,)))
        await self.engine.submit(spec())
        (running,) = await self.engine.peer.delivered(1)
        state.lease = running.task_id, running.token
        (state.waiting,) = await self.engine.submit(spec())
        await self.call(m.SetSchedule(m.ScheduleSpec("daily", spec(), "@daily")))
        await self.call(m.CreateNamespace("other"))

    def set_free(self, mib):
        self._free_mib = mib
        self.engine.clock.advance(20)

    async def call(self, request, *, is_worker=False):
        return await self._service.call(
            Caller(self.engine.peer, self.principal, is_worker=is_worker), request
        )

    async def refusal_of(self, operation, **options):
        """Return the retryable error of the operation's sample, or None."""
        try:
            await self.call(SAMPLES[operation.request].for_engine(self.state), **options)
        except (BrokerUnavailable, QueueFull) as error:
            return error
        except TqError as error:
            assert isinstance(error, Unsupported) or operation.request is m.Backup, error
        return None

    async def count_unfinished(self):
        stats = await self.call(m.GetStats())
        return stats.pending_count + stats.in_progress_count + stats.blocked_count + stats.scheduled_count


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
