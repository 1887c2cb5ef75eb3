import asyncio

import pytest

from tq.broker.replication.cluster.redirect import SUCCESSION_S, LeaderRedirect
from tq.errors import NotLeader


async def refusal_of(redirect, error):
    future = asyncio.get_running_loop().create_future()
    redirect.settle(future, error)
    with pytest.raises(NotLeader) as raised:
        await future
    return raised.value


async def test_clients_are_asked_back_soon_only_just_after_a_leader_has_gone():
    now_s = 0.0
    redirect = LeaderRedirect({"n2": "host:1"}.get, lambda: now_s)

    async def pauses_ms():
        return {
            redirect.not_leader("").retry_after_ms,
            (await refusal_of(redirect, NotLeader())).retry_after_ms,
        }

    assert await pauses_ms() == {200}
    redirect.note_leader("n1")
    now_s += 100
    assert await pauses_ms() == {20}  # a leader refuses its proposals before it reports its new role
    redirect.note_leader("")
    now_s += SUCCESSION_S / 2
    assert await pauses_ms() == {20}
    redirect.note_leader("")  # another election
    now_s += SUCCESSION_S
    assert await pauses_ms() == {200}


async def test_a_known_leader_is_named_by_its_address():
    refusal = await refusal_of(LeaderRedirect({"n2": "host:1"}.get, float), NotLeader(leader="n2"))

    assert (refusal.leader, refusal.retry_after_ms) == ("host:1", 0)
