"""The words in which `tq-admin` says what a task is doing."""

import re

import pytest

from tests.support.admin import Admin
from tq import App, current, group

app = App("nowhere.invalid:1")


@app.task
def sleeps():
    current().sleep("trial", "30d")


@app.task
def waits(timeout=None):
    return current().wait_for_signal("amount", timeout, type=int)


@app.task
def calls():
    current().call("child", sleeps.s())


@app.task(on_exhausted="park", max_retries=0)
def parks():
    return current().step("charge", int) or 1 / 0


@pytest.mark.parametrize(
    ("flow", "activity", "status"),
    [
        (sleeps.s(), "sleeping", "scheduled"),
        (waits.s(), "waiting", "blocked"),
        (waits.s("1d"), "waiting", "scheduled"),
        (calls.s(), "waiting", "blocked"),
        (parks.s(), "parked", "blocked"),
        (group(sleeps.s()), "running", "blocked"),
    ],
)
def test_the_word_is_for_people_and_the_status_for_programs(tq_app, flow, activity, status):
    handle, admin = flow.send(), Admin(tq_app.address)
    tq_app.drain()

    assert re.search(rf"status +{activity} \({status}\)", admin.run("status", handle.id).out)
    assert re.search(rf"{handle.id} .* {activity} ", admin.run("list", "--status", status, COLUMNS="200").out)
    document = admin.document("status", handle.id)
    assert (document["status"], document["activity"], handle.status()) == (status, activity, status)


def test_a_task_that_has_not_begun_keeps_its_status(tq_app):
    flow = (sleeps.options(delay="1h").si() | group(sleeps.si())).send()
    tq_app.drain()

    nodes = tq_app.client.get_workflow(flow.id).nodes
    assert [node.activity for node in nodes] == ["running", "", "", ""]
    assert "activity" not in Admin(tq_app.address).document("status", sleeps.options(delay=9).send().id)


def test_a_signal_of_the_wrong_type_is_explained_at_once(tq_app):
    handle = waits.send()
    handle.signal("amount", "twelve")
    tq_app.drain()

    task = handle.info()
    assert task.view.activity == "waiting"
    assert re.match(r"the signal 'amount' cannot be read: .*int.*to try it again", task.state_reason, re.S)
    assert Admin(tq_app.address).run("status", handle.id, COLUMNS="300").out.count("cannot be read") >= 2
    handle.signal("amount", 12)
    assert tq_app.finish(handle) == 12
