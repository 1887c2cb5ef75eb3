"""Output waits for room, and every request that waits gets exactly one reply."""

import asyncio
from typing import get_args

import pytest

from tests.support.samples import SAMPLES
from tests.support.waiting import async_wait_until
from tq import messages as m
from tq.broker.admission.limits import MIB, Limits
from tq.broker.admission.reply_budget import ReplyBudget, WritePacer, reply_bytes_max
from tq.broker.output import budget
from tq.broker.output.budget import LARGE_BYTES, SLICE_BYTES, SMALL_BYTES, OutputBudget
from tq.broker.output.message_size import message_bytes
from tq.broker.service import NullPeer
from tq.errors import BrokerUnavailable
from tq.model.limits import USUAL_STEP_BYTES
from tq.protocol.operations import OPERATIONS, Idempotency, Resource

BYTES_MAX = 16 * MIB
SAVE = SAMPLES[m.SaveStep].request


def page(size):
    return m.KvPage((m.KvItem("key", "", bytes(size), 1, 0, False),), (1,))


class Account:
    """A budget whose backend replies to `KvGet(limit=size)` at once, and holds other requests."""

    def __init__(self, unread, **options):
        self.unread, self.built, self.held, self.sent = unread, [], [], []
        self.output = OutputBudget(BYTES_MAX, **options)
        self.output.add_gauge(lambda: [("default", self.unread)])
        self.output.charge(unread)
        self.replies = ReplyBudget(self.output, self._start)

    def _start(self, peer, request, on_reply):
        if type(request) is m.KvGet:
            self.built.append(request.limit)
            on_reply(page(request.limit))
        else:
            self.held.append(on_reply)

    def read(self, size, peer=None):
        self.replies.handle(peer or NullPeer(), m.KvGet(("key",), limit=size), self.sent.append)


async def test_large_replies_wait_in_order_and_leave_room_for_smaller_ones():
    account = Account(BYTES_MAX * 3 // 4)
    for size in (2 * MIB, MIB, LARGE_BYTES // 2):
        account.read(size)
    assert account.sent == [page(LARGE_BYTES // 2)]

    account.unread = 0

    await async_wait_until(lambda: len(account.sent) == 3)
    assert account.sent[1:] == [page(2 * MIB), page(MIB)]


async def test_only_small_replies_pass_a_full_account():
    account = Account(BYTES_MAX + 1)

    account.read(2 * SMALL_BYTES)
    account.read(SMALL_BYTES // 2)

    assert account.sent == [page(SMALL_BYTES // 2)]
    assert account.output.is_congested


async def test_a_reply_larger_than_the_account_is_sent_when_it_is_empty():
    account = Account(0)
    account.read(2 * BYTES_MAX)
    assert len(account.sent) == 1


async def test_one_loop_iteration_builds_one_slice():
    account = Account(0)
    for _ in range(40):
        account.read(MIB)
    assert sum(account.built) == SLICE_BYTES

    while (before := len(account.built)) < 40:
        await asyncio.sleep(0)
        assert sum(account.built[before:]) <= SLICE_BYTES


async def test_waiting_reads_fail_on_overflow_disconnect_and_timeout(monkeypatch):
    monkeypatch.setattr(budget, "WAITING_MAX", 3)
    account, peers = Account(BYTES_MAX, wait_s_max=0.01), [NullPeer() for _ in range(4)]
    for peer in peers:
        account.read(LARGE_BYTES, peer)
    assert len(account.sent) == 1
    account.output.drop(peers[0])
    assert len(account.sent) == 2

    await async_wait_until(lambda: len(account.sent) == 4)

    assert {type(reply) for reply in account.sent} == {BrokerUnavailable}
    assert "broker.memory_budget_bytes" in account.sent[-1].text


async def test_writes_start_once_and_only_while_their_largest_replies_fit():
    account, fitting = Account(0), BYTES_MAX // reply_bytes_max(SAVE)
    for _ in range(fitting + 1):
        account.replies.handle(NullPeer(), SAVE, account.sent.append)
    assert len(account.held) == fitting

    account.held[0](m.Done())

    await async_wait_until(lambda: len(account.held) == fitting + 1)
    assert len(account.sent) == 1


async def test_a_write_that_finds_no_room_is_refused_without_starting():
    account = Account(BYTES_MAX + 1, wait_s_max=0.01)
    account.replies.handle(NullPeer(), SAVE, account.sent.append)

    await async_wait_until(lambda: account.sent)

    assert (type(account.sent[0]), account.held) == (BrokerUnavailable, [])


@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=lambda each: each.request.__name__)
def test_every_reply_has_a_size_and_every_large_write_a_bound(operation):
    assert message_bytes(operation.reply._make([None] * len(operation.reply._fields))) < 500
    is_repeated = operation.idempotency is Idempotency.READ or operation.request is m.HoldWait
    if Resource.LARGE_REPLY in operation.uses and not is_repeated:
        assert reply_bytes_max(SAMPLES[operation.request].request) >= 0


@pytest.mark.parametrize("push", get_args(m.Push))
def test_every_push_has_a_size(push):
    assert message_bytes(push._make([None] * len(push._fields))) < 100


def test_default_limits_are_the_shares_of_one_gibibyte():
    assert Limits().with_memory_budget(1024**3) == Limits()


async def test_writes_of_two_namespaces_share_the_room_and_start_in_order():
    output, started = OutputBudget(USUAL_STEP_BYTES), []
    writes = WritePacer(output)
    shop, blog = (
        ReplyBudget(
            output, lambda _peer, _request, on_reply, name=name: started.append((name, on_reply)), writes
        )
        for name in ("shop", "blog")
    )
    for replies in (shop, blog, shop):
        replies.handle(NullPeer(), m.SaveStep(m.StepRef(bytes(16), 1, "step"), b""), lambda _: None)
    assert [name for name, _ in started] == ["shop"]

    started[0][1](m.Done())

    await async_wait_until(lambda: len(started) == 2)
    assert started[1][0] == "blog"
