"""What `tq-admin` says about conversations and parked tasks."""

import re

import pytest

from tests.support.admin import Admin
from tq import App, Encryption, Rejected, TaskFailed, current

OWN_STEP = "answer 00000000-0000-0000-0000-000000000001"


@pytest.mark.parametrize("encryption", [None, Encryption({"k": bytes(32)})], ids=["plain", "encrypted"])
def test_status_hides_the_steps_that_only_record_an_answer(tq_app, encryption):
    def chat():
        current().receive("next", ["say"]).reply(current().step(OWN_STEP, str, "hello"))
        current().receive("next", ["say"]).reject("enough")

    handle, admin = App(encryption=encryption).task(chat, name="chat").send(), Admin(tq_app.address)
    handle.ask("say")
    with pytest.raises(Rejected):
        handle.ask("say")

    assert set(re.findall(r"answer \S+", admin.run("status", handle.id).out)) == (
        set() if encryption else {OWN_STEP}
    )
    assert len(admin.document("status", handle.id)["steps"]) == 5


def failed(tq_app, function):
    handle = App(on_exhausted="park").task(function, name="order").send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    return handle


def test_the_failure_that_parks_a_task_uses_no_retry(tq_app):
    handle = failed(tq_app, lambda: current().step("charge", int) or 1 / 0)

    assert handle.info().is_parked
    assert re.search(r"retries +3 of 3", Admin(tq_app.address).run("status", handle.id).out)


def test_a_retry_of_parked_tasks_mentions_dead_letters_of_any_type(tq_app):
    admin = Admin(tq_app.address)
    tq_app.client.submit_task("other", delay="1d")
    assert "dead" not in admin.run("retry", "--parked").errors

    failed(tq_app, lambda: 1 / 0)

    assert "tq-admin dead-letters" in admin.run("retry", "--parked", "--type", "other").errors
