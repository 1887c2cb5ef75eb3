"""What `tq_app` says when a task or an assertion fails."""

import pytest

from tq import App, Snooze, TaskFailed

app = App()


@app.task(name="divide")
def divide(by):
    return 1 / by


@app.task(name="start")
def start():
    divide.send(1)


@app.task(name="later")
def later():
    raise Snooze("1m")


@app.batch(name="check", max_retries=0)
def check(numbers):
    return [number or ValueError("zero") for number in numbers]


def test_drain_can_stop_at_the_first_failed_attempt_and_raise_its_traceback(tq_app):
    failing, last = divide.send(0), divide.send(2)

    with pytest.raises(
        TaskFailed, match=r"(?s)divide\(0\) failed: ZeroDivisionError.*return 1 / by"
    ) as raised:
        tq_app.drain(raise_on_failure=True)

    assert (raised.value.task_id, raised.value.status, last.status()) == (failing.id, "failed", "pending")
    later.send()
    assert len(tq_app.drain(raise_on_failure=True)) == 2


async def test_adrain_raises_for_one_item_of_a_batch(tq_app):
    check.send_many([(1,), (0,)])
    with pytest.raises(TaskFailed, match=r"check\(0\) failed: ValueError: zero"):
        await tq_app.adrain(raise_on_failure=True)


def test_an_assertion_says_that_nothing_was_sent(tq_app):
    with pytest.raises(AssertionError, match=r"; no task of any type was sent$"):
        tq_app.assert_sent(divide)


def test_an_assertion_shortens_large_arguments(tq_app):
    divide.send(bytes(2**21))

    with pytest.raises(AssertionError, match=r"divide\(b'.*\.\.\.\) pending") as raised:
        tq_app.assert_done(divide, bytes(2**21))

    assert len(str(raised.value)) < 2_000


def test_an_assertion_says_which_tasks_are_held_and_why(tq_app):
    start.send()
    start.options(delay="1h").send()
    start.options(queue="slow").send()
    tq_app.client.pause_queue("slow")
    tq_app.client.submit_task("foreign", b"")

    with pytest.raises(AssertionError) as raised:
        tq_app.assert_sent(divide)

    first, _, due, delayed, paused, foreign = str(raised.value).splitlines()
    assert first == "no divide was sent with any arguments; there is no task of this type"
    assert due == "  start() pending: it is due; tq_app.drain() runs it"
    assert delayed.startswith("  start() scheduled: due at ")
    assert "paused" in paused
    assert foreign.endswith("pass its App to tq_app.serve")
