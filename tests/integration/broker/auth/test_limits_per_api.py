"""Per-address rate limits and key revocation on every API."""

import pytest

from tests.integration.broker.auth.api_clients import APIS, Recorder, server_parts
from tests.integration.broker.auth.keyring import key, keyring
from tq.broker.auth.permissions import OpenAccess, Permission
from tq.broker.auth.rate_limit import RateLimiter
from tq.clock import ManualClock
from tq.messages import GetStats


@pytest.mark.parametrize("name", APIS)
async def test_without_keys_an_address_is_limited_over_all_its_connections(name: str) -> None:
    clock, recorder = ManualClock(), Recorder()
    rates = RateLimiter(clock.monotonic_ms, per_address=2)
    async with APIS[name].open(server_parts(OpenAccess(), recorder, rates=rates)) as client:
        codes = [await client.send(GetStats, None) for _ in range(3)]
        assert codes == ["UNSUPPORTED", "UNSUPPORTED", "RATE_LIMIT_EXCEEDED"]
        assert recorder.seen == [GetStats] * 2
        clock.advance(500)
        assert await client.send(GetStats, None) == "UNSUPPORTED"


@pytest.mark.parametrize("name", APIS)
async def test_revoked_key_is_refused(name: str) -> None:
    access = keyring(key("ops", "token"))
    async with APIS[name].open(server_parts(access, Recorder())) as client:
        assert await client.send(GetStats, "token") == "UNSUPPORTED"
        access.replace([key("ops", "another", [Permission.READ_TASKS])])
        assert await client.send(GetStats, "token") == "AUTHENTICATION_FAILED"
        assert await client.send(GetStats, "another") == "UNSUPPORTED"
