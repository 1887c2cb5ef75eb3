"""Run the code of docs/how-to/published-values.md as printed."""

import re
from types import SimpleNamespace

import pytest

import tq
from tests.static.sources import ROOT
from tests.support.admin import Admin
from tests.support.waiting import wait_until

PAGE = (ROOT / "docs/how-to/published-values.md").read_text()


@pytest.fixture
def guide(tq_app, effects):
    names = {
        "__name__": __name__,
        "create_invoice": lambda number: effects(f"/pay/{number}"),
        "ship": effects,
    }
    for block in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL):
        exec(block, names)  # noqa: S102
    return SimpleNamespace(**names)


def test_the_printed_test_passes_and_a_repeated_webhook_does_nothing(tq_app, guide, effects):
    guide.test_an_order_ships_once_it_is_paid(tq_app)
    guide.on_payment(7, "event-1")

    assert effects == [guide.checkout(7), 7]


def test_the_printed_commands_find_a_cancelled_order_unpaid(tq_app, guide):
    guide.checkout(7)
    handle = guide.order.named(7).handle()
    handle.cancel()
    status, search = re.findall(r"^tq-admin (.*)", PAGE.replace("TASK_ID", handle.id), re.MULTILINE)

    assert guide.status_page(7) == "cancelled"
    assert '"unpaid"' in Admin(tq_app.address).run(*status.split()).out
    assert handle.id in str(Admin(tq_app.address).document(*search.split()))


def test_after_retention_a_webhook_starts_nothing_and_a_send_runs_again(tq_app, guide, effects):
    guide.order.named(7).options(result_ttl="1h").send(7)
    guide.test_an_order_ships_once_it_is_paid(tq_app)
    tq_app.advance("2h")
    with tq.Client(tq_app.address) as client:
        wait_until(lambda: not client.list_tasks().tasks, what="retention to delete the order")

    with pytest.raises(tq.TaskNotFound):
        guide.on_payment(7, "event-2")
    assert guide.checkout(7) == effects[0] == effects[2]
