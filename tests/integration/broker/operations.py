"""An in-process broker with the state that every operation's sample request needs."""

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
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.replication.memory import MemoryLog
from tq.broker.service import Caller, Service
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock
from tq.errors import BrokerUnavailable, QueueFull, TqError, Unsupported
from tq.messages.workflows import SIGNAL
from tq.model.ids import new_id
from tq.protocol.operations import OPERATIONS

RESERVE_MIB = 100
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
        await self.call(m.AwaitStep(m.StepRef(*state.lease, "timed out"), SIGNAL, 0))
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
