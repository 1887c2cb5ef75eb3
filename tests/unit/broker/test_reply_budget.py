"""Large replies wait for capacity, and every deferred read gets exactly one reply."""

from __future__ import annotations

import pytest

from tests.support.waiting import async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.admission.reply_budget import LARGE_BYTES, WAITING_MAX, ReplyBudget
from tq.broker.service import NullPeer
from tq.errors import BrokerUnavailable
from tq.messages import TaskPage
from tq.task import TaskView

SMALL = TaskView._make([None] * len(TaskView._fields))._replace(error="")
LARGE = SMALL._replace(result=bytes(LARGE_BYTES))
PAGE = TaskPage((LARGE,), 1, 1, 0, 0)


async def test_large_replies_wait_in_order_while_small_ones_pass() -> None:
    unsent, sent = [LARGE_BYTES], []
    budget = ReplyBudget(LARGE_BYTES, lambda: sum(unsent))
    for reply in (PAGE, LARGE, SMALL):
        budget.deliver(NullPeer(), lambda answer, reply=reply: answer(reply), sent.append, reply)
    assert sent == [SMALL]
    unsent.clear()
    await async_wait_until(lambda: len(sent) == 3)
    assert sent == [SMALL, PAGE, LARGE]


async def test_deferred_reads_fail_on_overflow_disconnect_and_timeout() -> None:
    budget = ReplyBudget(LARGE_BYTES, lambda: LARGE_BYTES, wait_s_max=0.01)
    peers, sent = [NullPeer() for _ in range(WAITING_MAX + 1)], []
    for peer in peers:
        budget.deliver(peer, lambda _: pytest.fail("repeated without capacity"), sent.append, LARGE)
    assert len(sent) == 1
    budget.drop(peers[0])
    assert len(sent) == 2
    await async_wait_until(lambda: len(sent) == len(peers))
    assert {type(reply) for reply in sent} == {BrokerUnavailable}


def test_default_limits_are_the_shares_of_one_gibibyte() -> None:
    assert Limits().with_memory_budget(1024**3) == Limits()
