"""Several limits, costs, pauses and breakers through the Python API, on the virtual clock."""

import re
import sys
import types

import pytest

from tests.support.paths import ROOT
from tq import App, BadRequest, Breaker, Concurrency, Debounce, Fatal, Rate, RetryLater, Snooze, Task, current


@pytest.fixture
def app(tq_app):
    app = App()
    tq_app.serve(app)
    return app


def drained(tq_app):
    return [sent.args for sent in tq_app.drain()]


def test_task_starts_when_all_its_rates_allow_it(app, tq_app):
    @app.task(
        rate=[Rate("3/m", burst=3), Rate("1/m", key="{tenant}")], concurrency=[5, Concurrency(2, "{tenant}")]
    )
    def sync(tenant: str) -> None: ...

    sync.send_many([(tenant,) for tenant in "aabcd"])

    assert drained(tq_app) == [("a",), ("b",), ("c",)]
    tq_app.advance("20s")
    assert drained(tq_app) == [("d",)]
    tq_app.advance("40s")
    assert drained(tq_app) == [("a",)]


def test_limits_without_names_are_separate_even_with_equal_keys(app, tq_app):
    @app.task(rate=["1/s", Rate("2/m", burst=2)])
    def call() -> None: ...

    call.send_many([()] * 3)
    counts = []
    for _ in range(3):
        counts.append(len(tq_app.drain()))
        tq_app.advance("1s")

    assert counts == [1, 1, 0]
    assert {key.name for key in tq_app.client.limits().keys} == {call.name, f"{call.name}#2"}


def test_costs_are_taken_from_the_bucket_and_a_large_one_leaves_debt(app, tq_app):
    @app.task(rate=Rate("90000/m", cost="{tokens}", burst=20_000))
    def ask(tokens: int) -> None: ...

    handles = ask.send_many([(5_000,)] * 4 + [(50_000,), (1_500,)])

    assert drained(tq_app) == [(5_000,)] * 4
    tq_app.advance("13s")
    assert drained(tq_app) == []
    assert f"saving up a cost of 50,000 for task {handles[4].id}" in handles[5].info().state_reason
    tq_app.advance("334ms")
    assert drained(tq_app) == [(50_000,)]
    tq_app.advance("20.9s")
    assert drained(tq_app) == []
    tq_app.advance("100ms")
    assert drained(tq_app) == [(1_500,)]


def test_debounced_task_pays_for_its_latest_arguments(app, tq_app):
    @app.task(rate=["9/s", Rate("10/m", cost="{tokens}", burst=10)], debounce=Debounce("1s"))
    def ask(tokens: int) -> None: ...

    ask.send(1)
    handle = ask.send(7)

    assert [rate.cost_permille for rate in handle.info().view.flow.rates] == [1_000, 7_000]


@pytest.mark.parametrize(
    "request_pause",
    [
        lambda: Snooze("20" + "s", pause="llm"),
        lambda: RetryLater(after=20, pause="llm"),
        lambda: Snooze(20, pause=True),
    ],
)
def test_pause_holds_the_key_for_every_task_type(app, tq_app, request_pause):
    limit = Rate("100/s", key="{tenant}", name="llm", burst=100)
    refusals = ["a"]

    @app.task(rate=limit)
    def summarize(tenant: str) -> None:
        if tenant in refusals:
            refusals.remove(tenant)
            raise request_pause()

    @app.task(rate=limit)
    def translate(tenant: str) -> None: ...

    summarize.send("a")
    held = translate.send("a")
    translate.send("b")

    assert drained(tq_app) == [("a",), ("b",)]
    assert "rate limit 'llm', key 'a': paused by a task until" in held.info().state_reason
    assert [(key.key, key.closed) for key in tq_app.client.limits(1).keys] == [("a", "paused")]
    tq_app.advance("19.9s")
    assert drained(tq_app) == []
    tq_app.advance("0.1s")
    assert drained(tq_app) == [("a",), ("a",)]


def test_pause_without_a_rate_holds_the_task_type_until_an_operator_reopens_it(app, tq_app):
    @app.task
    def call(number: int):
        return Snooze("1h", pause=True) if number == 0 else None

    @app.task
    def other() -> None: ...

    call.send_many([(0,), (1,)])
    other.send()

    assert drained(tq_app) == [(0,), ()]
    assert tq_app.client.reopen_limit(call.name) == 1
    assert drained(tq_app) == [(1,)]
    assert tq_app.client.reopen_limit(call.name) == 0


def test_unknown_name_pauses_all_rates_and_is_reported(app, tq_app):
    @app.task(rate=Rate("100/s", name="llm", burst=100), max_retries=0)
    def call() -> None:
        raise Snooze("1m", pause="lmm")

    first, second = call.send_many([(), ()])
    with pytest.warns(UserWarning, match="pause='lmm' names none of"):
        assert len(tq_app.drain()) == 1

    assert first.info().status == "scheduled"
    assert "write pause=True or name one of 'llm'" in first.info().error
    assert "paused" in second.info().state_reason


def test_breaker_holds_tasks_without_using_retries_and_probes_once_per_cooldown(app, tq_app):
    is_down = [True]

    @app.task(breaker=Breaker(failures=2, cooldown="30s", key="{host}"), max_retries=1)
    def call(host: str, number: int) -> None:
        if is_down and host == "a":
            raise ConnectionError

    handles = call.send_many([("a", number) for number in range(4)] + [("b", 0)])

    assert drained(tq_app) == [("a", 0), ("a", 1), ("b", 0)]
    assert (
        "key 'a': broken after 2 failures in a row; one task will probe at" in handles[2].info().state_reason
    )
    for _ in range(6):
        tq_app.advance("29s")
        assert drained(tq_app) == []
        tq_app.advance("1s")
        assert len(tq_app.drain()) == 1
    is_down.clear()
    tq_app.advance("30s")
    tq_app.drain()
    assert [handle.info().status for handle in handles] == ["completed"] * 5


@pytest.mark.parametrize("error", [Fatal("bad input"), Snooze("1h")])
def test_fatal_and_snooze_do_not_count_as_failures(app, tq_app, error):
    @app.task(breaker=Breaker(1, "1m"))
    def call() -> None:
        raise error

    call.send_many([()] * 3)

    assert len(tq_app.drain()) == 3


def test_children_and_scheduled_runs_keep_their_limits(app, tq_app):
    @app.task(rate=["9/s", Rate("10/m", cost="{tokens}", burst=10)], breaker=Breaker(1, "1m"))
    def ask(tokens: int) -> int:
        return tokens

    @app.task
    def run() -> int:
        return current().call("first", ask.s(10)) + current().call("second", ask.s(10))

    start = tq_app.now

    assert tq_app.finish(run.send()) == 20
    assert (tq_app.now - start).total_seconds() == 60
    app.schedules.set("hourly", ask.s(4), every="1h")
    tq_app.advance("1h")
    (sent,) = tq_app.drain()
    assert tq_app.client.get_task(sent.task_id).view.flow.more_rates[0].cost_permille == 4_000


def test_child_runs_under_its_callers_ordered_key_among_other_limits(app, tq_app):
    @app.task(concurrency=[9, Concurrency(1, key="{account}", name="account")])
    def child(account: str) -> str:
        return account

    @app.task(concurrency=[9, Concurrency(1, key="{account}", name="account", ordered=True)])
    def parent(account: str) -> str:
        return current().call("child", child.s(account))

    assert tq_app.finish(parent.send("a")) == "a"


def ask(tokens: int) -> None: ...


@pytest.mark.parametrize(
    ("write", "text"),
    [
        (lambda app: Rate("1/s", cost=-1), 'cost is -1; .* cost="{tokens}"'),
        (lambda app: Rate("1/s", cost=float("nan")), "cost is nan"),
        (lambda app: Rate("1/s", cost=True), "cost is True"),
        (lambda app: Rate("1/s", cost="tokens"), "one parameter in braces"),
        (lambda app: Rate("1/s", name=5), "name is 5"),
        (lambda app: Task("a", rate=Rate("1/s", cost="{tokens}")), "write cost=500"),
        (lambda app: app.task(rate=Rate("1/s", cost="{words}"))(ask), "{words} is not one of the parameters"),
        (lambda app: app.task(rate=Rate("1/s", cost="{tokens}"))(ask).send(-5), "gives '-5'"),
        (lambda app: app.task(rate=Rate("1/s", cost="{tokens}"))(ask).send("many"), "gives 'many'"),
        (lambda app: app.task(rate=["1/s", Rate("1/m", "{user}")])(ask), "rate key is '{user}'"),
        (lambda app: app.task(breaker=Breaker(1, 1, "tokens"))(ask), "the same key for every call"),
        (lambda app: app.task(rate=["1/s"] * 5)(ask), "rate has 5 limits; a task takes at most 4"),
        (lambda app: Task("a", rate=[Rate("1/s", name="x"), Rate("9/m", name="x")]), "two limits named 'x'"),
        (lambda app: Task("a", concurrency=[Concurrency(1, ordered=True)] * 2), "two ordered limits"),
        (lambda app: Task("a", breaker=5), "write Breaker"),
        (lambda app: Breaker(0, "1s"), "failures is 0"),
        (lambda app: Breaker(1, 0), "cooldown is 0"),
        (lambda app: Snooze(1, pause=""), 'pause="llm"'),
        (lambda app: RetryLater(pause=30), "pause is 30"),
    ],
)
def test_bad_option_fails_where_it_is_written(app, write, text):
    with pytest.raises(BadRequest, match=text):
        write(app)


def test_how_to_page_runs_as_printed(tq_app, monkeypatch):
    monkeypatch.setenv("LLM_URL", "http://127.0.0.1:1")
    page = (ROOT / "docs/how-to/rate-limited-api.md").read_text()
    module = types.ModuleType("how_to")
    monkeypatch.setitem(sys.modules, "how_to", module)
    for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        exec(block, vars(module))  # noqa: S102

    module.test_429_holds_the_other_tenants(tq_app)
    for value, seconds in (("7", 7), ("1.5", 1.5), ("soon", 10), ("Wed, 21 Oct 2015 07:28:00 GMT", 1)):
        assert module.retry_after(module.httpx.Response(429, headers={"retry-after": value})) == seconds
