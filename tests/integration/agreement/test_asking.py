"""A task answers its callers alike under `tq_app` and on a broker."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import DEADLINE_S
from tq import InvalidStatus, NoReply, Rejected, current


def test_a_cart_answers_concurrent_callers(world):
    @world.app.task(name="asking.cart", unique="{user}")
    def cart(user):
        ctx, items = current(), []
        while (message := ctx.receive("next", {"add": str, "leave": None})).name == "add":
            if message.value == "gold":
                message.reject("sold out")
            else:
                items.append(message.value)
                message.reply([message.value, len(items)])
        return items

    handle = cart.s("ann").signal("add", "tea", start=True)
    world.until(lambda: handle.status() == "blocked")
    with ThreadPoolExecutor(4) as pool:
        replies = list(
            pool.map(lambda item: cart.s("ann").ask("add", item, DEADLINE_S, key=item, start=True), "abcd")
        )

    assert [item for item, _ in replies] == list("abcd")
    assert sorted(count for _, count in replies) == [2, 3, 4, 5]
    with pytest.raises(Rejected, match=r"^sold out$"):
        handle.ask("add", "gold", DEADLINE_S)
    with pytest.raises(Rejected, match="does not fit the type str"):
        handle.ask("add", ["tea"], DEADLINE_S)
    with pytest.raises(NoReply, match="ended as completed"):
        handle.ask("leave", timeout=DEADLINE_S)
    assert handle.ask("add", "other", key="a") == replies[0]
    with pytest.raises(InvalidStatus):
        handle.ask("add", "tea")
    assert len(world.finish(handle)) == 5
