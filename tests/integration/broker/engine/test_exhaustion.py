"""What `on_exhausted` and `compensate` do below cluster version 6, and when the version rises."""

import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tq.broker.engine.settings import EngineSettings
from tq.errors import LeaseLost, Unsupported
from tq.ids import new_id
from tq.messages import Cancel, CancelMany, Heartbeat, Register, RetryMany

OLD = EngineSettings(max_cluster_version=5)


async def test_an_older_cluster_refuses_what_it_cannot_do():
    async with running_engine(settings=OLD) as engine:
        (task_id,) = await engine.submit(spec())
        for request in (
            Cancel(task_id, compensate=False),
            CancelMany(compensate=False),
            RetryMany(parked=True),
        ):
            with pytest.raises(Unsupported, match="needs cluster version 6"):
                await engine.call(request)


async def test_a_worker_is_asked_to_register_again_when_the_version_has_risen():
    registration = Register(new_id(), "w1", ("default",), ("echo",), 1, parking_types=("echo",))
    async with running_engine(settings=OLD) as engine:
        worker, other = FakePeer(), await engine.worker()
        assert not (await engine.call(registration, worker)).parks
        await engine.call(Heartbeat(), worker)

        engine.backend.versions.allowed = 6
        engine.backend.versions.raise_to(6)
        await engine.submit(spec("other"))

        await engine.call(Heartbeat(), other)
        with pytest.raises(LeaseLost, match="register again"):
            await engine.call(Heartbeat(), worker)
        assert (await engine.call(registration, worker)).parks
        await engine.call(Heartbeat(), worker)
