import pytest

from tests.integration.broker.engine.harness import running_engine


@pytest.fixture
async def engine():
    async with running_engine() as started:
        yield started
