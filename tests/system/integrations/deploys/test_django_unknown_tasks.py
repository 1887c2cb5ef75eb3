"""What a Django worker does with a task that it lacks, and which failures it must not take for one."""

import pytest

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.deploys.programs import DJANGO_SETTINGS, start_worker, write
from tq import App, Cause, Encryption, Offload

TASKS = """
import os
import tq
from django_tasks import task
from tq.integrations.django import app

if os.path.exists("impatient"):
    import tq.integrations.django.unknown_tasks
    tq.integrations.django.unknown_tasks.WAIT_S = 0

@task
def echo(value):
    return value

@task
def import_nothing():
    import shop.nothing

def not_a_task(*args):
    open("called", "w").close()

@app.task(name="refund")
def refund():
    open("refunded", "w").close()

@app.task(name="child")
def child():
    return tq.current().wait_for_signal("go")

if "added" in os.environ["NAMES"]:
    @app.task(name="paid")
    def paid():
        tq.current().compensate("refund", refund.si())
        tq.current().step("charge", int)
        return tq.current().wait_for_signal("go")

    @app.task(name="parent")
    def parent():
        return tq.current().call("child", child.s())
"""
FILES = {
    "settings.py": DJANGO_SETTINGS,
    "shop/__init__.py": "",
    "shop/tasks.py": TASKS,
    "shop/broken.py": "raise RuntimeError('no such setting')",
}
NO_DJANGO_TASKS = {
    "os.system": "not a Django task",
    "shop.tasks.not_a_task": "not a Django task",
    "shop.tasks.missing": "cannot be imported",
    "shop.missing.export": "cannot be imported",
    "shop.broken.export": "RuntimeError: no such setting",
    "unittest.__main__.main": "not the import path",
    ".relative.name": "not the import path",
}


def parked(client, task_id):
    def settled():
        task = client.get_task(task_id)
        return (
            task.has_ended or (task.status == "scheduled" and task.state_reason.startswith("parked:"))
        ) and task

    task = wait_until(settled, what=lambda: client.get_task(task_id).state_reason)
    assert not task.has_ended, task.error
    return task


def park_again(client, task_id):
    token = parked(client, task_id).attempts[-1].token
    client.run_now(task_id)
    wait_until(lambda: parked(client, task_id).attempts[-1].token > token)


def test_an_import_error_in_a_tasks_body_is_an_ordinary_failure(tmp_path, address, sender):
    write(tmp_path, FILES)
    client = sender.client
    importing = client.submit_task("shop.tasks.import_nothing", max_retries=0)

    with start_worker("django", "old", tmp_path, address):
        (failed,) = client.wait_for_tasks([importing], DEADLINE_S)

    assert (failed.status, len(client.get_task(importing).attempts)) == ("dead_letter", 1)
    assert failed.cause == Cause.ERROR and "ModuleNotFoundError" in failed.error


def test_a_type_that_names_no_django_task_is_parked_whatever_its_payload(tmp_path, address, sender):
    write(tmp_path, FILES)
    client = sender.client
    sent = {
        client.submit_task(task_type, b'{"args": ["touch called"]}', max_retries=0): problem
        for task_type, problem in NO_DJANGO_TASKS.items()
    }
    (tmp_path / "objects").mkdir()
    for options in (
        {},
        {"encryption": Encryption({"k1": bytes(range(32))})},
        {"offload": Offload((tmp_path / "objects").as_uri(), above="1KiB")},
    ):
        other = App(address, **options)
        report = other.external(name="other.report", max_retries=0)(lambda text: None)
        sent[report.send("x" * 2000).id] = "cannot be imported"
        other.close()

    with start_worker("django", "old", tmp_path, address):
        for task_id, problem in sent.items():
            task = parked(client, task_id)
            assert problem in task.error
            assert "finish the deploy" in task.state_reason and "their own queues" in task.state_reason
        assert (
            client.wait_for_result(client.submit_task("shop.tasks.echo", b'{"args": [7]}'), DEADLINE_S)
            == b"7"
        )

    assert not (tmp_path / "called").exists()


@pytest.mark.parametrize(
    "settings", ["", "TQ_REPLAY = 'strict'\nTQ_ON_EXHAUSTED = 'park'"], ids=["default", "strict"]
)
def test_after_the_wait_only_a_task_without_steps_becomes_a_dead_letter(tmp_path, address, sender, settings):
    write(tmp_path, FILES | {"settings.py": DJANGO_SETTINGS + settings, "impatient": ""})
    client = sender.client
    paid, parent = client.submit_task("paid"), client.submit_task("parent")
    with start_worker("django", "new", tmp_path, address):
        wait_until(lambda: "'go'" in client.get_task(paid).state_reason)
        wait_until(lambda: "'child'" in client.get_task(parent).state_reason)
    (child,) = client.list_tasks(task_type="child").tasks

    with start_worker("django", "old", tmp_path, address) as worker:
        removed = client.submit_task("shop.tasks.removed", max_retries=3)
        for task_id in (paid, parent):
            client.run_now(task_id)
            park_again(client, task_id)
            park_again(client, task_id)
            assert "finish the deploy" in parked(client, task_id).state_reason
        (ended,) = client.wait_for_tasks([removed], DEADLINE_S)
        assert "step_not_reached" not in worker.log_path.read_text()

    assert (ended.status, len(client.get_task(removed).attempts)) == ("dead_letter", 1)
    assert "no handler for 'shop.tasks.removed'" in ended.error
    assert not client.get_task(child.task_id).has_ended
    with start_worker("django", "new", tmp_path, address):
        for task_id in (paid, child.task_id):
            sender.handle(task_id).signal("go", "done")
        assert [sender.handle(each).result(DEADLINE_S) for each in (paid, parent)] == ["done", "done"]
    assert not (tmp_path / "refunded").exists()
