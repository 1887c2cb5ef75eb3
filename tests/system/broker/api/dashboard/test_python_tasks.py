"""Calling an `@app.task` from the dashboard, and reading its arguments and result."""

import json
from contextlib import closing
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal

from pydantic import SecretStr

from lab.processes import start_worker
from tests.support.waiting import wait_until
from tq import App, Client, Encryption, Offload
from tq.app.values.encrypted_text import encrypt_error
from tq.messages import Claim, Deregister, Register, Settle, SettleItem
from tq.model import ids
from tq.model.task import Cause

JOBS = """
from datetime import date
from tq import App
app = App()

@app.task(queue="python")
def day_of_year(day: date): return day.timetuple().tm_yday
"""


@dataclass
class Order:
    total: Decimal
    days: set[date]


def test_json_arguments_call_a_task_and_its_result_is_a_value(tab, site, tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    tab.open("/tasks?queue=python", "tasks")
    tab.find("submit").click()
    tab.page.locator("dialog [name=form]").select_option("json")
    tab.confirm(task_type="jobs.day_of_year", queue="python", payload='{"day": "2030-02-11"}')
    (task_id,) = wait_until(lambda: tab.rows("tasks"), what="the new task is not listed")
    with start_worker(tmp_path, site.address, "jobs:app", python_path=tmp_path):
        site.wait_for_status("completed", task_id)

    tab.open(f"/tasks/{task_id}", "task")
    assert tab.find("result").locator("pre").inner_text() == "42"
    assert tab.find("payload").locator("pre").inner_text().strip() == "day='2030-02-11'"
    tab.find("as-json").click()
    tab.page.locator("[data-test=payload][data-form=json]").wait_for()
    assert json.loads(tab.find("payload").locator("pre").inner_text()) == {"day": "2030-02-11"}


def test_extension_types_are_shown_as_values(tab, site):
    @App(site.address).task
    def ship(order: Order, within: timedelta, key: SecretStr): ...

    call = ship.prepare(Order(Decimal("1.10"), {date(2030, 1, 2)}), timedelta(seconds=90), SecretStr("k"))
    (task_id,) = site.client.submit_tasks([call.task])
    tab.open(f"/tasks/{task_id}", "task")

    shown = json.loads(tab.find("payload").locator("pre").inner_text())
    assert shown == [[{"total": "1.10", "days": ["2030-01-02"]}, "90 s", "**********"], {}]


def test_an_encrypted_payload_is_shown_as_such_and_cloned_unchanged(tab, site):
    @App(site.address, encryption=Encryption({"k1": bytes(32)})).task(queue="encrypted")
    def charge(card): ...

    call = charge.prepare("4111")
    (task_id,) = site.client.submit_tasks([call.task])
    tab.open(f"/tasks/{task_id}", "task")
    assert "Encrypted with the key k1" in tab.find("payload").inner_text()

    tab.find("clone").click()
    assert "encrypted with the key k1" in tab.find("submit-form").inner_text()
    tab.confirm()

    wait_until(lambda: site.client.list_tasks(queue="encrypted").total == 2, what="there is no clone")
    clone_id = site.client.list_tasks(queue="encrypted").tasks[0].task_id
    assert site.client.get_task(clone_id, with_payload=True).payload == call.task.payload


def test_an_offloaded_payload_is_shown_by_its_size_and_cloned_unchanged(tab, site, tmp_path):
    with closing(App(site.address, offload=Offload(tmp_path.as_uri(), above="1KiB"))) as app:

        @app.task(queue="offloaded")
        def resize(image): ...

        task = resize.prepare(bytes(100_000)).task
    (task_id,) = site.client.submit_tasks([task])
    (stored,) = tmp_path.glob("?" * 64)
    tab.open(f"/tasks/{task_id}", "task")
    shown = json.loads(tab.find("payload").locator("code").inner_text())
    assert shown == {"offloaded": True, "bytes": stored.stat().st_size}

    tab.find("clone").click()
    tab.confirm()

    wait_until(lambda: site.client.list_tasks(queue="offloaded").total == 2, what="there is no clone")
    clone_id = site.client.list_tasks(queue="offloaded").tasks[0].task_id
    assert site.client.get_task(clone_id, with_payload=True).payload == task.payload


def test_an_encrypted_error_is_shown_without_its_ciphertext(tab, site):
    error = encrypt_error("ValueError: 4111\n\nTraceback", Cause.FATAL, "pay", Encryption({"k1": bytes(32)}))
    task_id = site.client.submit_task("pay", b"", queue="encrypted_errors")
    with Client(site.address) as worker:
        worker.call(Register(ids.new_id(), "payer", ("encrypted_errors",), ("pay",), 0))
        (lease,) = worker.call(Claim(1)).tasks
        worker.call(Settle((SettleItem(lease.task_id, lease.token, Cause.FATAL, error=error),)))
        worker.call(Deregister())

    tab.open(f"/tasks/{task_id}", "task")

    assert "ValueError: [encrypted]" in tab.shown("task").inner_text()
    assert "[encrypted:" not in tab.shown("task").inner_text()
