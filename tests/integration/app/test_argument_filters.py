"""Filters by argument, on the tasks of a real App."""

from dataclasses import dataclass

from tests.support.admin import Admin
from tests.support.waiting import wait_until
from tq import Client
from tq.messages import Register
from tq.model.ids import new_id


@dataclass
class Order:
    id: int


def test_a_filter_finds_defaults_and_fields_and_warns_of_a_wrong_name(tq_app, app):
    admin = Admin(tq_app.address)

    @app.task
    def export(order: Order, report="daily"): ...

    later = export.options(delay="1d")
    later.send(Order(7))
    later.send(Order(8), "weekly")
    declared = app.declared_parameters()
    with Client(tq_app.address) as worker:
        worker.call(
            Register(new_id(), "w", ("default",), tuple(declared), 0, parameters=tuple(declared.items()))
        )
        wait_until(lambda: worker.count_tasks(argument="order.id=8").total == 1)

    assert "'reprot'" in admin.run("cancel", "--argument", "reprot=daily", "--yes").errors
    assert admin.document("cancel", "--argument", "report=daily", "--yes") == {"done": 1, "skipped": 0}
