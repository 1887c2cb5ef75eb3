"""A named child's idempotency keys outlive its parent's restart."""

import pytest

from tq import App, BadRequest, current, group
from tq.app.hints import warn_once

app = App()


@app.task(name="bill")
def bill():
    return current().idempotency_key


CHILDREN = {
    "plain": lambda: bill.s(),
    "named": lambda: bill.named(7).s(),
    "member": lambda: group(bill.named(7).s()),
    "named after the round": lambda: bill.named(f"7/{current().restarts}").s(),
}


@app.task(name="order")
def order(child):
    ctx = current()
    ctx.publish("key", ctx.call("bill", CHILDREN[child]()))
    ctx.wait_for_signal("ship")


@pytest.mark.parametrize(
    ("child", "is_key_kept"),
    [("plain", False), ("named", True), ("member", True), ("named after the round", False)],
)
def test_a_restarted_task_is_warned_of_a_named_child(tq_app, caplog, child, is_key_kept):
    warn_once.cache_clear()
    handle = order.send(child)
    key = handle.read("key")
    assert "by a name" not in caplog.text
    handle.cancel()
    handle.retry(restart=True)
    assert (handle.read("key") == key) == is_key_kept
    assert ("calls bill by a name" in caplog.text) == (child != "plain")


@app.task
def refundable():
    current().call("bill", bill.named(7).s(), compensate=bill.si())


def test_the_first_run_is_warned_of_a_named_child_that_can_be_undone(tq_app, caplog):
    warn_once.cache_clear()
    refundable.send().result()
    assert "calls bill by a name" in caplog.text


def test_a_named_call_is_not_told_to_add_a_unique_key(tq_app):
    with pytest.raises(BadRequest, match="is named, so it runs only once; use the handle"):
        order.named(7).s("plain").signal("ship")
