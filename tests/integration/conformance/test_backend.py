"""The `Backend` conformance suite on the native backend."""

import pytest

from tests.integration.broker.engine.harness import running_engine
from tests.integration.conformance.contract import CONTRACT, Connection


@pytest.mark.parametrize("check", CONTRACT)
async def test_native_backend(check):
    async with running_engine() as engine:
        await check(Connection(engine.backend))
