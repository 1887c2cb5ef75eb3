"""An App and the connection that it gives to its senders and handles."""

import gc
import weakref

import pytest

import tq
from tq.errors import BadRequest

ADDRESS = "nowhere.invalid:1"


def work():
    pass


def test_an_app_without_tasks_is_freed_without_the_garbage_collector():
    gc.disable()
    try:
        app = weakref.ref(tq.App(ADDRESS))

        assert app() is None
    finally:
        gc.enable()


def test_a_task_function_keeps_its_app():
    task = tq.App(ADDRESS).task(name="work")(work)
    gc.collect()

    (app,) = task.s().apps()

    assert [each.name for each in app.definitions] == ["work"]


@pytest.mark.parametrize("method", ["to_node", "to_template"])
def test_an_app_can_be_the_sender_of_a_tree(method):
    shop = tq.App(f"tq://{ADDRESS}/shop")
    build = getattr(shop.task(name="work")(work).s(), method)

    assert build(sender=shop)
    with pytest.raises(BadRequest, match="belongs to the namespace 'shop'"):
        build(sender=tq.App(f"tq://{ADDRESS}/mail"))
