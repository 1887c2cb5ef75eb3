"""The `Backend` conformance suite on real PostgreSQL, with and without Redis."""

import pytest

from tests.integration.conformance.contract import CONTRACT, Connection
from tests.system.broker.stackduck.serving import deployed


@pytest.mark.parametrize("check", CONTRACT)
@pytest.mark.parametrize("with_redis", [True, False], ids=["redis", "postgres_only"])
async def test_stackduck_backend(servers, check, with_redis):
    async with deployed(servers, with_redis=with_redis) as deployment:
        broker = await deployment.broker()
        await check(Connection(broker.backend))
