"""The fleet's minimal clients, which build their own requests, work with a real broker."""

import pytest

from benchmarks.deployment import deployed
from benchmarks.fleet import load
from tq import AsyncClient


@pytest.fixture(scope="module")
def plain():
    with deployed(1) as deployment:
        yield deployment


@pytest.mark.parametrize(
    "traffic", [each for each in load.TRAFFIC if not each.is_secured], ids=lambda traffic: traffic.title
)
async def test_a_round_completes_every_task_that_it_sends(plain, traffic):
    async with AsyncClient(plain.addresses) as client:
        before = await client.stats()
        await load.measure(plain, traffic, seconds=0)
        after = await client.stats()

    assert after.completed_count >= before.completed_count + load.SENDERS
    assert (after.pending_count, after.in_progress_count) == (0, 0)


async def test_a_refusal_fails_the_round():
    with (
        deployed(1, {"the-right-key": {"name": "fleet", "permissions": ["admin"]}}) as secured,
        pytest.raises(ExceptionGroup) as raised,
    ):
        await load.measure(secured, load.TRAFFIC[0], seconds=0, api_key="a-wrong-key")

    assert raised.group_contains(RuntimeError, match="refused")
