"""Run the code of docs/how-to/asking.md as printed."""

import re
from types import SimpleNamespace

import pytest

import tq
from tests.static.sources import ROOT

BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/asking.md").read_text(), re.DOTALL)


@pytest.fixture
def guide(tq_app):
    """The page's names once all its blocks have run, and the lines that they have printed."""
    carts, printed = {}, []
    names = {
        "__name__": __name__,
        "print": lambda value: printed.append(str(value)),
        "load_cart": lambda user: carts.get(user, []),
        "save_cart": lambda user, items: carts.update({user: items}),
        "is_sold_out": lambda item: item == "caviar",
        "pay": lambda amount: f"receipt-{amount}",
    }
    for block in BLOCKS:
        exec(block, names)  # noqa: S102

    @names["app"].task
    def look_up_price(item):
        if item == "slow":
            tq.current().sleep("search", "2h")
        return len(item)

    names["look_up_price"] = look_up_price
    return SimpleNamespace(**names, printed=printed)


def test_the_examples_print_what_their_comments_say(guide):
    assert guide.printed == re.findall(r"print\(.*\)  # (.+)", "".join(BLOCKS)) != []


def test_the_printed_test_passes(tq_app, guide):
    guide.test_a_cart_outlives_its_task(tq_app)

    assert [each.status for each in tq_app.tasks(guide.cart)].count("completed") == 3


def test_an_approval_that_is_malformed_second_or_late_does_not_count(guide):
    handle, approval = guide.expense.send(500), guide.Approval("eve", 1000)

    with pytest.raises(tq.Rejected, match="limit"):
        handle.ask("approve", {"by": "eve"})
    handle.signal("approve", approval)
    with pytest.raises(tq.NoReply):
        handle.ask("approve", approval)
    with pytest.raises(tq.InvalidStatus):
        handle.ask("approve", approval)


def test_the_counter_keeps_its_total_and_its_answers_when_it_continues_as_new(tq_app, guide, monkeypatch):
    monkeypatch.setitem(guide.counter.definition.function.__globals__, "range", lambda _: range(10))
    counter = guide.counter.s("visits")
    assert counter.ask("add", 1, key="first", start=True) == 1
    for _ in range(50):
        handle = counter.signal("add", 1, start=True)

    assert (counter.ask("add", 1, start=True), counter.ask("add", 1, key="first", start=True)) == (52, 1)
    assert tq_app.finish(handle) == 52


def test_a_slow_quote_delays_no_other_and_is_answered_after_the_task_has_closed(tq_app, guide):
    handle = guide.quotes.send("shop")
    with pytest.raises(TimeoutError):
        handle.ask("quote", "slow", timeout=0, key="slow")

    assert handle.ask("quote", "tea") == 3
    tq_app.finish(handle)
    assert handle.ask("quote", key="slow") == 4


def test_a_task_asks_the_cart(guide):
    assert guide.add_gift.send("ann").result() == 3


def test_a_cart_that_ends_on_a_message_reads_what_it_has_accepted_and_then_refuses_more(tq_app, guide):
    @guide.app.task
    def checkout():
        guide.close_cart()
        tq.current().sleep("charge", "1m")

    handle = checkout.send()
    with pytest.raises(tq.Rejected, match="checked out"):
        handle.ask("add", "tea")
    with pytest.raises(tq.InvalidStatus, match="has closed"):
        handle.signal("add", "milk")
