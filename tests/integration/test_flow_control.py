"""Flow control through the Python API, on the virtual clock."""

import asyncio

import pytest

from tq import App, BadRequest, Concurrency, Debounce, Rate, Task
from tq.model.parsing import format_rate, parse_queue_weights, parse_rate


@pytest.fixture
def app(tq_app):
    app = App()
    tq_app.serve(app)
    return app


def drained(tq_app):
    return [sent.args for sent in tq_app.drain()]


def test_rate_holds_each_key_separately(app, tq_app):
    @app.task(rate=Rate("1/m", key="{tenant}"))
    def sync(tenant: str, number: int = 0) -> None: ...

    sync.send_many([("a", 1), ("b", 1)])
    held = sync.send(tenant="a")

    assert drained(tq_app) == [("a", 1), ("b", 1)]
    assert "rate limit" in tq_app.client.get_task(held.id).state_reason
    assert tq_app.client.limits(1).keys[0].key == "a"
    tq_app.advance("1m")
    assert len(tq_app.drain()) == 1


def test_tenants_take_turns(app, tq_app):
    @app.task(fair_by="{tenant}", concurrency=Concurrency(1, key="{tenant}"))
    def sync(tenant: str) -> None: ...

    app.submit_many([sync.prepare(tenant) for tenant in "aaab"])

    assert drained(tq_app) == [("a",), ("b",), ("a",), ("a",)]


def test_debounce_runs_once_with_the_latest_arguments(app, tq_app):
    @app.task(debounce=Debounce("2s", key="{doc_id}", max_wait="1m"))
    def reindex(doc_id: int, revision: int) -> int:
        return revision

    first = reindex.send(1, 1)
    tq_app.advance("1s")

    async def send_again():
        handle = await reindex.asend(1, 2)
        await app.async_client.close()
        return handle

    second = asyncio.run(send_again())
    tq_app.advance("1.5s")

    assert first.id == second.id
    assert drained(tq_app) == []
    tq_app.advance("1s")
    assert [sent.result for sent in tq_app.drain()] == [2]


def test_ordered_key_keeps_a_debounced_retry_ahead_of_later_sends(app, tq_app):
    seen = []

    @app.task(debounce="2s", concurrency=Concurrency(1, ordered=True))
    def reindex(revision: int) -> None:
        seen.append(revision)
        if len(seen) == 1:
            raise ConnectionError

    for revision in (1, 2):
        reindex.send(revision)
        tq_app.advance("2s")
        tq_app.drain()
    tq_app.advance("1m")
    tq_app.drain()

    assert seen == [1, 1, 2]


def test_unique_is_per_key_and_task_type(app, tq_app):
    @app.task(unique="{order}")
    def receipt(order: str) -> None: ...

    @app.task(unique="{order}")
    def invoice(order: str) -> None: ...

    long = "x\n" * 500
    handles = [receipt.send(long), receipt.send(order=long), receipt.send(long + "y"), invoice.send(long)]

    assert handles[0].id == handles[1].id
    assert len({handle.id for handle in handles}) == 3


def test_override_limits_tasks_that_declare_nothing(app, tq_app):
    @app.task
    def mail() -> None: ...

    tq_app.client.set_limit(task_type=mail.name, rate="1/h")
    mail.send_many([(), ()])

    assert len(tq_app.drain()) == 1
    tq_app.client.clear_limit(task_type=mail.name)
    assert len(tq_app.drain()) == 1
    with pytest.raises(BadRequest, match="exactly one"):
        tq_app.client.set_limit(concurrency=1)


@pytest.mark.parametrize(
    ("options", "example"),
    [
        (lambda: {"rate": "10 per second"}, '"10/s"'),
        (lambda: {"rate": Rate("0/s")}, '"10/s"'),
        (lambda: {"concurrency": 0}, "Concurrency(2"),
        (lambda: {"concurrency": Concurrency(2, ordered=True)}, "Concurrency(1"),
        (lambda: {"concurrency": Concurrency(2, key="{tennant}")}, '"{tenant}"'),
        (lambda: {"fair_by": "tenant"}, '"{tenant}"'),
        (lambda: {"unique": "{tenant"}, '"{tenant}"'),
        (lambda: {"unique": True}, '"{tenant}"'),
        (lambda: {"unique": ""}, '"all"'),
        (lambda: {"unique": "{tenant}", "debounce": "2s"}, "set one of them to None"),
        (lambda: {"rate_limit": "10/s"}, "use rate="),
        (lambda: {"debounce": Debounce(0)}, 'Debounce("2s"'),
    ],
)
def test_bad_option_fails_at_definition_with_an_example(options, example):
    with pytest.raises(BadRequest) as caught:
        App().task(**options())(lambda tenant: None)

    assert example in caught.value.text


def test_key_that_does_not_fit_a_call_fails_at_the_send():
    task = App().task(fair_by="{order[tenant]}")(lambda order: None)

    with pytest.raises(BadRequest, match="does not fit this call"):
        task.prepare({})


@pytest.mark.parametrize(
    ("one", "other"),
    [({"a": 1, "b": 2}, {"b": 2, "a": 1}), ({0, 8}, {8, 0}), ([{"a": {0, 8}}], [{"a": {8, 0}}])],
)
def test_equal_sets_and_dicts_give_one_key(one, other):
    task = App().task(name="search", unique="{filters}")(lambda filters: None)

    keys = [task.prepare(each).task.unique_key for each in (one, other, {"c": 3})]

    assert repr(one) != repr(other)
    assert keys[0] == keys[1] != keys[2]


def test_keys_of_a_task_are_literal():
    assert Task("t", fair_by="{a}").spec_with(b"").flow.fair_key == "{a}"


@pytest.mark.parametrize("text", ["10/s", "100/m", "1/h", "5/10s", "3/250ms"])
def test_rates_round_trip(text):
    assert format_rate(*parse_rate(text)) == text


@pytest.mark.parametrize("items", [["high"], ["high=0"], ["=1"], ["a=1", "a=2"]])
def test_bad_queue_weights_are_rejected(items):
    with pytest.raises(BadRequest, match="high=5,default=1"):
        parse_queue_weights(items)
