"""The `Backend` conformance suite on real Redis and PostgreSQL servers."""

import pytest

from tests.integration.conformance.test_backend import CONTRACT, Connection
from tests.system.broker.stackduck.serving import deployed, run


@pytest.mark.parametrize("check", CONTRACT)
def test_stackduck_backend(servers, check):
    async def scenario():
        async with deployed(servers) as deployment:
            broker = await deployment.broker()
            await check(Connection(broker.backend))

    run(scenario())
