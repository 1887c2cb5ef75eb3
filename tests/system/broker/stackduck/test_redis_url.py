"""Parameters in the URL for Redis that work for StackDuck's servers work here."""

import pytest

from tests.support.logged import logged
from tests.system.broker.stackduck.serving import Deployment, Servers, deployed
from tq.broker.stackduck.stores.availability import StoreStatus
from tq.broker.stackduck.stores.redis_connection import RedisClient
from tq.clock import SystemClock
from tq.errors import BadRequest
from tq.messages import GetHealth, Health


async def test_unsupported_parameters_are_ignored_and_logged_without_values(servers: Servers) -> None:
    with logged("warning") as log:
        async with deployed(servers) as deployment:
            url = f"{deployment.redis_url}?protocol=resp3&socket_timeout=x&pool=hunter2&client_name=duck"
            there = Deployment(deployment.servers, url, deployment.database_url, deployment.redis)
            broker = await there.broker()
            health = await broker.ask(GetHealth())
            assert isinstance(health, Health) and not health.problems
            assert b"name=duck " in await deployment.redis.execute_command("CLIENT", "LIST", decode=False)
            await broker.complete(await broker.enqueue())
            await broker.stop()
            assert broker.defects == []
    said = log.text
    assert "redis_url: pool, protocol, socket_timeout" in said
    assert "hunter2" not in said


def test_invalid_parameter_is_rejected_at_startup() -> None:
    with pytest.raises(BadRequest, match="^redis_url: .*soon"):
        RedisClient("rediss://127.0.0.1:1?ssl_cert_reqs=soon", StoreStatus("Redis", SystemClock()))
