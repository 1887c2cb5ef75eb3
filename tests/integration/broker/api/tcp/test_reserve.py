"""Senders that fill the TCP port lock out neither workers nor tq-admin."""

import pytest

from tests.integration.broker.api.serving import serving
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq.broker.admission.descriptors import RESERVED_FILES, plan_files
from tq.broker.admission.limits import Limits
from tq.broker.api.tcp.server import FULL_WARNING_MS
from tq.broker.auth.permissions import OpenAccess, Permission, principal
from tq.messages import Done, Ping

LIMITS = Limits(connections_max=1, reserve_connections_max=3, refusals_max=1)


class KeyIsPermission(OpenAccess):
    def authenticate(self, token, verdict, address=""):
        verdict(principal(token, [Permission(token)]))


async def is_admitted(api, *hello, name="test"):
    try:
        await api.dial(*hello, name=name)
    except ConnectionError as error:
        assert "TooManyConnections" in str(error)
        return False
    return True


@pytest.mark.parametrize(
    ("role", "name", "permission", "expected"),
    [
        ("worker", "w1", "work_tasks", True),
        ("worker", "w1", "admin", True),
        ("client", "tq-admin", "admin", True),
        ("client", "web", "admin", False),
        ("worker", "w1", "submit_tasks", False),
        ("client", "tq-admin", "read_tasks", False),
    ],
)
async def test_the_reserve_needs_both_the_role_and_the_permission(role, name, permission, expected):
    async with serving(LIMITS, KeyIsPermission()) as api:
        idle = await api.dial("client", "submit_tasks")

        assert await is_admitted(api, role, permission, name=name) is expected
        assert await idle.ask(Ping()) == Done()


async def test_the_reserve_is_bounded_and_separate_from_the_senders_limit():
    async with serving(LIMITS) as api:
        sender = await api.dial()
        workers = [await api.dial("worker") for _ in range(3)]
        assert not await is_admitted(api, "worker")

        await workers[0].hang_up()
        await async_wait_until(lambda: api.counters.connections_open == 3)
        assert not await is_admitted(api, "client")
        assert await is_admitted(api, "worker")

        await sender.hang_up()
        await async_wait_until(lambda: api.counters.connections_open == 3)
        assert await is_admitted(api, "client")


async def test_every_refusal_is_counted_and_one_in_ten_seconds_is_logged():
    async with serving(LIMITS) as api:
        await api.dial()
        began_ms = api.server.now_ms()
        with logged() as log:
            for passed_ms, lines in ((0, 1), (FULL_WARNING_MS - 1, 1), (FULL_WARNING_MS, 2)):
                api.server.now_ms = lambda now_ms=began_ms + passed_ms: now_ms
                assert not await is_admitted(api)
                assert len(log.lines("hello_refused")) == lines

        assert "broker.max_connections" in log.lines("hello_refused")[0]["message"]
        assert api.counters.rejections == {"TOO_MANY_CONNECTIONS": 3}
        assert api.counters.connections_closed == {"too_many_connections": 3}


@pytest.mark.parametrize(
    ("hard", "reserve", "idlers"),
    [(None, 1_000, 10_000), (65_536, 1_000, 10_000), (4_769, 1_000, 1), (4_096, 328, 0), (1_024, 0, 0)],
)
def test_the_reserve_gets_only_descriptors_that_the_store_and_the_ports_leave(hard, reserve, idlers):
    plan = plan_files(Limits(), hard, ports=3, grpc_ports=1)

    assert (plan.needed, plan.reserve, plan.idlers) == (4_768, reserve, idlers)
    assert plan.wanted >= RESERVED_FILES + 3_000 + reserve + idlers
