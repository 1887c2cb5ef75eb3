"""The `tq_app` and `tq_broker` fixtures."""

import asyncio
import pickle
import threading
from datetime import timedelta

import pytest

from tests.support.waiting import wait_until
from tq import App, Client, Retry, TaskFailed, current, group
from tq.app.sending.connection import AppConnection
from tq.model.parsing import from_epoch_ms
from tq.testing.app_under_test import AppUnderTest, Sent
from tq.testing.memory_broker import MemoryBroker

app = App("nowhere.invalid:1")
other = App("nowhere.invalid:2")
hook_calls: list[str] = []
thread_ids: list[int] = []


@app.task(queue="mail")
async def greet(name: str, *, polite: bool = False) -> str:
    return f"{'Dear' if polite else 'Hi'} {name}"


@app.task
def shout(name: str) -> str:
    greet.send(name, polite=True)
    return name.upper()


@app.task(max_retries=1, retry=Retry(base="10s", jitter=0))
def flaky() -> int:
    if current().attempt == 1:
        raise ValueError("not yet")
    return current().attempt


@app.task
def bridge(name: str) -> str:
    thread_ids.append(threading.get_ident())
    return asyncio.run(greet(name))


@other.task
async def relay(name: str) -> str:
    handle = await greet.asend(name)
    return handle.id


@other.task
def resend_forever() -> None:
    resend_forever.send()


@app.on_startup
def record_startup() -> None:
    hook_calls.append("up")


def test_tasks_run_only_in_drain(tq_app: AppUnderTest) -> None:
    handle = greet.send("Ada", polite=True)
    assert handle.status() == "pending"
    hook_calls.clear()
    assert [sent.result for sent in tq_app.drain()] == ["Dear Ada"]
    assert handle.result(timeout=5) == "Dear Ada"
    assert hook_calls == ["up"]
    assert tq_app.drain() == []


def test_drain_runs_subtasks_of_any_app(tq_app: AppUnderTest) -> None:
    shout.send("bob")
    relay.send("eve")
    # The queues take turns.
    assert [sent.task_type for sent in tq_app.drain()] == [shout.name, greet.name, relay.name, greet.name]
    assert tq_app.assert_done(greet, "bob", polite=True).result == "Dear bob"
    assert tq_app.assert_done(greet, "eve").kwargs == {}


def test_delay_follows_the_virtual_clock(tq_app: AppUnderTest) -> None:
    greet.options(delay="1h").send("Ada")
    tq_app.advance("59m")
    assert tq_app.drain() == []
    tq_app.advance("1m")
    assert [sent.result for sent in tq_app.drain()] == ["Hi Ada"]


def test_expiry_follows_the_virtual_clock(tq_app: AppUnderTest) -> None:
    tq_app.advance("2h")
    greet.options(expires="1h").send("early")
    assert [sent.status for sent in tq_app.drain()] == ["completed"]
    greet.options(expires="1h").send("late")
    tq_app.advance("61m")
    assert tq_app.drain() == []
    assert [sent.status for sent in tq_app.tasks(greet)] == ["completed", "expired"]


def test_failure_is_retried_after_its_delay_with_its_attempt_counted(tq_app: AppUnderTest) -> None:
    handle = flaky.send()
    [first] = tq_app.drain()
    assert (first.status, first.error.splitlines()[0]) == ("failed", "ValueError: not yet")
    assert tq_app.drain() == []
    tq_app.advance("10s")
    [second] = tq_app.drain()
    assert second.status == "completed"
    assert handle.result(timeout=5) == 2


def test_task_without_retries_left_fails_for_its_waiter(tq_app: AppUnderTest) -> None:
    handle = flaky.options(max_retries=0).send()
    tq_app.drain()
    with pytest.raises(TaskFailed, match="not yet") as caught:
        handle.result(timeout=5)
    failed = pickle.loads(pickle.dumps(caught.value))  # noqa: S301  as a process pool would
    assert (failed.task_id, failed.status, failed.cause) == (handle.id, "dead_letter", "error")
    assert failed.error.startswith("ValueError: not yet\n")


def test_failed_assertions_list_the_tasks_sent(tq_app: AppUnderTest) -> None:
    greet.send("Ada")
    assert tq_app.assert_sent(greet, polite=False).args == ("Ada",)
    with pytest.raises(AssertionError, match=r"(?s)no .*greet is completed .*'Ada'\) pending"):
        tq_app.assert_done(greet, "Ada")
    with pytest.raises(AssertionError, match="was sent"):
        tq_app.assert_sent(greet, "Bob")


async def test_async_test_sends_and_drains_on_its_own_loop(tq_app: AppUnderTest) -> None:
    handle = await greet.asend("Ada")
    with pytest.raises(RuntimeError, match="adrain"):
        tq_app.drain()
    assert [sent.status for sent in await tq_app.adrain()] == ["completed"]
    assert await handle.aresult(timeout=5) == "Hi Ada"
    await tq_app.aclose()


def test_plain_task_may_start_an_event_loop_as_it_may_in_a_worker(tq_app: AppUnderTest) -> None:
    async def scenario() -> list[Sent]:
        bridge.send("Bob")
        return await tq_app.adrain()

    bridge.send("Ada")
    ran = tq_app.drain()
    assert thread_ids == [threading.get_ident()], "what belongs to the test's thread can be used in it"
    ran += asyncio.run(scenario())
    assert [(sent.error, sent.result) for sent in ran] == [("", "Hi Ada"), ("", "Hi Bob")]
    with pytest.raises(RuntimeError, match="no task is running"):
        current()


def test_drain_detects_an_infinite_chain(tq_app: AppUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.testing.app_under_test.RUNS_MAX", 20)
    resend_forever.send()
    with pytest.raises(RuntimeError, match="does one send itself"):
        tq_app.drain()


def test_tasks_are_listed_in_order_across_pages(
    tq_app: AppUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tq.testing.finished_tasks.PAGE", 3)
    greet.send_many([(str(number),) for number in range(8)])
    assert [sent.args for sent in tq_app.tasks(greet)] == [(str(number),) for number in range(8)]


def test_app_class_is_restored_after_the_test(request: pytest.FixtureRequest) -> None:
    assert "clock" not in vars(AppConnection)
    assert isinstance(App.client.fget.__doc__, str), "the property of the class itself"


def test_broker_in_memory_serves_any_client(tq_broker: MemoryBroker) -> None:
    with Client(tq_broker.address) as client:
        task_id = client.submit_task("raw", b"\x00\xff", delay="1d")
        assert client.get_task(task_id).status == "scheduled"
        tq_broker.advance("1d")
        assert client.get_task(task_id).status == "pending"


@app.task(replay="lenient")
def onboard() -> None:
    greet.send("welcome")
    greet.options(delay="1h", expires=from_epoch_ms(current()._running.clock.now_ms() + 60_000)).send(
        "too late"
    )
    for _ in range(4):
        current().sleep("trial", "14d")


def test_assertions_remember_tasks_that_retention_deleted(tq_app: AppUnderTest) -> None:
    tq_app.finish(onboard.send())
    first = tq_app.assert_done(greet, "welcome")
    wait_until(lambda: tq_app.client.list_tasks(task_type=greet.name).tasks[-1].task_id != first.task_id)
    assert tq_app.assert_done(greet, "welcome") == first
    assert [sent.status for sent in tq_app.tasks(greet)] == ["completed", "expired"] * 4 + [
        "completed",
        "scheduled",
    ]
    assert len(tq_app.tasks(greet, status="expired")) == 4


def test_every_queue_and_every_members_app_is_served(tq_app: AppUnderTest) -> None:
    third, hooks = App(), []
    third.on_startup(lambda: hooks.append("up"))

    @third.task
    def measure(text: str) -> tuple[int, list[str]]:
        return len(text), hooks

    @App().task
    def outer() -> object:
        return current().call("flow", greet.s("Ada") | measure.options(queue="gpu").s())

    assert tq_app.finish(outer.send()) == [6, ["up"]]


def test_finish_names_a_task_that_no_app_has(tq_app: AppUnderTest) -> None:
    with pytest.raises(AssertionError, match="no App has the task elsewhere"):
        tq_app.finish(app.handle(tq_app.client.submit_task("elsewhere")))


@app.task
def wait_for_go() -> object:
    return current().wait_for_signal("go", timeout="3d")


@app.task
def send_go(task_id: str) -> None:
    app.handle(task_id).signal("go", current().scheduled_at)


def test_finish_stops_at_the_due_times_of_schedules(tq_app: AppUnderTest) -> None:
    handle = wait_for_go.send()
    app.schedules.set("go", send_go.s(handle.id), every="1d")
    expected = tq_app.now + timedelta(days=1)
    assert tq_app.finish(handle) == expected == tq_app.now


@app.task(max_retries=0)
def block_on(delay: int) -> str:
    return greet.options(delay=delay).send("Ada").result()


@app.task
async def await_both() -> list[object]:
    handles = [await shout.asend("a"), await group(block_on.s(0)).asend()]
    return await asyncio.gather(*(handle.aresult() for handle in handles))


def test_task_may_wait_for_another_tasks_result(tq_app: AppUnderTest) -> None:
    hook_calls.clear()
    assert tq_app.finish(await_both.send()) == ["A", ["Hi Ada"]]
    assert hook_calls == ["up"]
    with pytest.raises(TaskFailed, match="virtual clock cannot move"):
        tq_app.finish(block_on.send(60))
