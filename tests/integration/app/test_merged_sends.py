"""A send that would be dropped, or answered with another task's result, raises."""

import json

import pytest

from tq import App, BadRequest, Debounce, Encryption, TaskFailed, current, group


@pytest.fixture
def tasks(app):
    return [app.task(name=name)(lambda: None).options(unique_key="order-7") for name in ("charge", "mail")]


def test_each_send_whose_key_another_type_holds_raises(tq_app, app, tasks):
    charge, mail = tasks
    held = charge.send()

    for send in (
        mail.send,
        mail.send,
        mail.s().send,
        lambda: app.submit_many([charge.prepare(), mail.prepare()]),
    ):
        with pytest.raises(BadRequest, match=f"mail was not sent: the charge task {held.id} holds"):
            send()
    assert charge.send().id == held.id


async def test_so_does_an_async_send_beside_others(tq_app, tasks):
    charge, mail = tasks
    await charge.asend()

    with pytest.raises(BadRequest, match="mail was not sent"):
        await mail.asend()
    await tq_app.aclose()


def test_so_does_a_durable_send(tq_app, app, tasks):
    charge, mail = tasks
    charge.options(delay="1d").send()
    order = app.task(name="order", max_retries=0)(lambda: current().send("mail", mail.s()).id)

    with pytest.raises(TaskFailed, match="mail was not sent: the charge task"):
        tq_app.finish(order.send())


def test_an_alias_is_the_same_type(tq_app, app):
    old = tq_app.client.submit_task("old", unique_key="k")

    assert app.task(name="new", aliases=["old"])(lambda: None).options(unique_key="k").send().id == old


def test_send_many_refuses_one_key_for_different_calls(tq_app, app):
    sender = app.task(name="sync")(lambda user: None).options(unique_key="k")

    with pytest.raises(BadRequest, match="share one unique_key"):
        sender.send_many([(1,), (2,)])
    assert tq_app.tasks("sync") == []
    assert len({each.id for each in sender.send_many([(1,), (1,)])}) == 1


SELF_SENDS = {
    "other arguments": (lambda crawl: crawl.send("a", 2), True),
    "a delay": (lambda crawl: crawl.options(delay="1m").send("a"), True),
    "a durable send": (lambda crawl: current().send("next", crawl.s("a", 2)), True),
    "the same call": (lambda crawl: crawl.send("a"), False),
    "the same call by keyword": (lambda crawl: crawl.send(page=1, site="a"), False),
    "a signal": (lambda crawl: crawl.s("a", 2).signal("more", key="k", start=True), False),
    "a durable signal": (
        lambda crawl: current().send_signal("more", crawl.s("a", 2), "more", start=True),
        False,
    ),
}


@pytest.mark.parametrize("encryption", [None, Encryption(keys={"k1": bytes(32)})], ids=["plain", "encrypted"])
@pytest.mark.parametrize(("send", "is_refused"), SELF_SENDS.values(), ids=SELF_SENDS)
def test_a_unique_task_that_sends_other_work_to_itself_fails_at_once(
    tq_app, effects, encryption, send, is_refused
):
    @App(encryption=encryption).task(name="crawl", unique="{site}")
    def crawl(site: str, page: int = 1):
        effects("run")
        send(crawl)

    handle = crawl.send("a")
    if is_refused:
        with pytest.raises(TaskFailed, match="the running task holds its unique key.*tq.Snooze"):
            tq_app.finish(handle)
    else:
        tq_app.finish(handle)
    assert effects.count("run") == 1


def test_a_call_that_came_as_json_is_the_same_call(tq_app, app):
    @app.task(name="save", unique="{row}")
    def save(row: int):
        return save.send(row).id

    task_id = tq_app.client.submit_task("save", json.dumps({"row": 7}).encode(), unique_key="save(7)")
    tq_app.serve(app)

    assert tq_app.finish(app.handle(task_id)) == task_id


def test_a_client_is_refused_a_key_that_another_type_holds(tq_app, tasks):
    tasks[0].send()

    with pytest.raises(BadRequest, match="mail was not sent: the charge task"):
        tq_app.client.submit_task("mail", unique_key="order-7")


@pytest.mark.parametrize("encryption", [None, Encryption(keys={"k1": bytes(32)})], ids=["plain", "encrypted"])
def test_the_retry_of_a_debounced_task_does_not_overwrite_a_newer_one(tq_app, encryption):
    attempts = []

    @App(encryption=encryption).task(name="save", debounce=Debounce("1s", key="{doc}"), retry=["1m"])
    def save(doc: int, text: str):
        attempts.append(text)
        if len(attempts) == 1:
            raise ConnectionError

    save.send(1, "old")
    tq_app.run_for("2s")
    save.send(1, "new")
    save.send(2, "other")
    tq_app.run_for("5m")

    assert attempts == ["old", "other", "old", "new"]


def test_a_group_that_is_too_large_is_not_retried(tq_app, app, effects):
    member = app.task(name="member")(lambda: None).s()

    @app.task(name="fan_out")
    def fan_out():
        effects("run")
        current().call("all", group([member] * 50_001))

    with pytest.raises(TaskFailed, match="more than 50,000 members"):
        tq_app.finish(fan_out.send())
    assert effects.count("run") == 1


def test_mistakes_with_metadata_say_what_to_write(tq_app, tasks):
    with pytest.raises(BadRequest, match='write metadata="a=b"'):
        tq_app.client.cancel_tasks(metadata={"a": "b"})
    with pytest.raises(BadRequest, match="metadata has 1,001 entries, at most 1,000"):
        tasks[0].options(metadata={str(number): "" for number in range(1_001)}).send()


def test_a_page_has_the_length_of_its_tasks(tq_app, tasks):
    assert len(tq_app.client.list_tasks()) == 0
    task_id = tasks[0].send().id

    for page in (tq_app.client.list_tasks(), tq_app.client.search_tasks("charge")):
        assert (len(page), [each.task_id for each in page]) == (1, [task_id])
