"""A session that fails before its first step keeps its signals, and its worker logs what the broker did."""

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App, Fatal, NoReply, current

PARKED = "it is parked"


class Cart:
    def __init__(self, address):
        self.app = App(address, on_exhausted="park")
        self.error = ConnectionError("no database")
        self.before_failing = lambda: None

        @self.app.task(name="cart", max_retries=0)
        def cart():
            if self.error:
                self.before_failing()
                raise self.error
            return current().receive("next", ["add"]).value

        self.handle = cart.send()


@pytest.fixture
async def cart(tq_broker):
    cart = Cart(tq_broker.address)
    yield cart
    cart.app.close()
    await cart.app.aclose()


@pytest.mark.parametrize("is_during_attempt", [False, True])
async def test_a_signal_survives_the_failure(tq_broker, cart, is_during_attempt):
    if is_during_attempt:
        cart.before_failing = lambda: cart.handle.signal("add", "tea")
    else:
        await cart.handle.asignal("add", "tea")

    with logged() as log:
        async with worker_of_broker(cart.app, tq_broker.address, tq_broker.clock):
            await async_wait_until(lambda: log.lines("signals_kept"))
            cart.error = None
            await cart.handle.aretry()

            assert await cart.handle.aresult(DEADLINE_S) == "tea"
    assert [line["task_id"] for line in log.lines("signals_kept")] == [cart.handle.id]


async def test_a_session_with_only_asks_is_not_said_to_be_parked(tq_broker, cart):
    with pytest.raises(TimeoutError):
        await cart.handle.aask("add", timeout=0, key="k")

    with logged() as log, pytest.raises(NoReply):
        async with worker_of_broker(cart.app, tq_broker.address, tq_broker.clock):
            await cart.handle.aask("add", timeout=DEADLINE_S, key="k")

    assert "cart raised" in log.text and PARKED not in log.text


async def test_fatal_ends_a_session_that_has_a_signal(tq_broker, cart):
    cart.error = Fatal("no such user")
    await cart.handle.asignal("add", "tea")

    with logged() as log:
        async with worker_of_broker(cart.app, tq_broker.address, tq_broker.clock):
            await async_wait_until(lambda: cart.handle.status() == "dead_letter")

    assert "cart failed permanently" in log.text and PARKED not in log.text
