"""What `tq-admin` says about conversations and parked tasks."""

import re

import pytest

from tests.support.admin import Admin
from tq import App, Encryption, Rejected, Retry, TaskFailed, current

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


def test_status_and_timings_tell_a_long_import_as_one_task(tq_app):
    def load():
        for page in range(12):
            current().step(f"page {page}", lambda: 1 / (current().attempt > page + 1))  # noqa: B023

    handle, admin = (
        App().task(load, name="load", retry=Retry(strategy="fixed", base="30s")).send(),
        Admin(tq_app.address),
    )
    tq_app.finish(handle)

    status = admin.run("status", handle.id).out
    assert re.search(r"took +[5-7]m", status) and re.search(r"\n *1-12 .*error", status)
    (row,) = admin.document("timings")["task_types"]
    assert (row["failed"], row["dead_letter_rate"]) == (12, 0)


def test_status_takes_a_part_of_an_id_or_a_name(tq_app):
    order, admin = App().task(lambda: None, name="order"), Admin(tq_app.address)
    first, second = (
        order.options(task_id=f"01234567-{each}-7000-8000-00000000{each}").send() for each in ("aaaa", "bbbb")
    )
    named = order.named(7).send()

    for name, handle in (
        (["01234567-a"], first),
        (["0123…bbbb"], second),
        (["00bbbb"], second),
        (["order", "7"], named),
    ):
        assert admin.document("status", *name)["task_id"] == handle.id
    several = admin.run("status", "01234567")
    assert first.id in several.errors and second.id in several.errors
    assert "give its type and its key" in admin.run("status", "order").errors
