import pytest

from tests.integration.broker.engine.harness import running_engine, spec


@pytest.fixture
async def engine():
    async with running_engine() as engine:
        yield engine


@pytest.fixture
async def worker(engine):
    return await engine.worker()


@pytest.fixture
async def task(engine, worker):
    await engine.submit(spec())
    return (await worker.delivered(1))[0]
