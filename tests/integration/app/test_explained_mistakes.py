"""A newcomer's mistakes get a warning or an error that names the cure."""

import asyncio
import inspect
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab.ports import ReservedPort
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, BadRequest, BrokerUnavailable, Client, Handle, TaskFailed
from tq.client import stalled_waits
from tq.client.aio import pool as aio_pool
from tq.client.sync import pool as sync_pool
from tq.messages import Register
from tq.model import ids


@pytest.fixture
def job(app):
    return app.task(name="tasks.job")(lambda *args: 7)


@pytest.fixture
def stalls(monkeypatch, caplog):
    monkeypatch.setattr(stalled_waits, "FIRST_CHECK_S", 0.02)
    monkeypatch.setattr(stalled_waits, "CHECK_GAP_S", 0.0)
    monkeypatch.setattr(stalled_waits, "REPEAT_S", 0.0)
    return lambda: [each.getMessage() for each in caplog.records if each.name == "tq.client"]


def on_loop(tq_app, waiting):
    async def main():
        try:
            return await waiting()
        finally:
            await tq_app.aclose()

    return asyncio.run(main())


async def read_all(handle):
    return [each async for each in handle.astream(DEADLINE_S)] or 7


WAITS = {
    "result": lambda tq_app, handle: handle.result(DEADLINE_S),
    "aresult": lambda tq_app, handle: on_loop(tq_app, lambda: handle.aresult(DEADLINE_S)),
    "stream": lambda tq_app, handle: list(handle.stream(DEADLINE_S)) or 7,
    "astream": lambda tq_app, handle: on_loop(tq_app, lambda: read_all(handle)),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_for_an_unserved_task_warns_once_and_goes_on(tq_app, job, stalls, wait):
    handle = job.send()
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(WAITS[wait], tq_app, handle)
        wait_until(stalls)
        tq_app.drain()

        assert waiting.result() == 7
    (warning,) = stalls()
    assert handle.id in warning and "no connected worker serves type 'tasks.job'" in warning


def test_the_warning_names_a_member_of_a_workflow_and_a_pause(tq_app, job, stalls):
    tq_app.client.pause_queue("default")

    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit((job.s() | job.s()).send().result, DEADLINE_S)
        (warning,) = wait_until(stalls)
        tq_app.client.resume_queue("default")
        tq_app.drain()

    assert waiting.result() == 7 and "tasks.job cannot start: queue 'default' is paused" in warning


@pytest.mark.parametrize("wait", ["result", "aresult"])
def test_a_healthy_wait_is_silent_and_keeps_its_timeout(tq_app, job, stalls, wait):
    handle = job.options(delay="1h").send()

    with pytest.raises(TimeoutError, match="is scheduled"):
        handle.result(0.3) if wait == "result" else on_loop(tq_app, lambda: handle.aresult(0.3))
    assert stalls() == []


def test_the_reason_names_the_same_task_under_another_module(tq_app, job):
    with Client(tq_app.address) as worker:
        worker.call(Register(ids.new_id(), "w1", ("default",), ("pkg.tasks.job", "othertasks.job"), 1))

        assert "; a worker serves 'pkg.tasks.job'" in job.send().info().state_reason


@pytest.mark.parametrize("is_async", [False, True])
def test_a_refused_loopback_connection_warns_once_and_suggests_dev(monkeypatch, caplog, is_async):
    monkeypatch.setattr(aio_pool if is_async else sync_pool, "OUTAGE_REPORT_S", 0.0)
    with ReservedPort() as port:
        app = App(port.address, send_timeout=1)
        job = app.task(name="job")(lambda: None)

        with pytest.raises(BrokerUnavailable, match="`tq-worker MODULE:APP --dev`"):
            asyncio.run(job.asend()) if is_async else job.send()
        app.close()

    (warning,) = [each.getMessage() for each in caplog.records if each.name == "tq.app"]
    assert port.address in warning and "--dev" in warning


def test_a_timeout_during_retries_shows_the_last_error(tq_app, app):
    handle = app.task(name="divide")(lambda: 1 / 0).send()
    tq_app.drain()

    with pytest.raises(TimeoutError, match=r"is retrying: failed 1 of 4.*last error: ZeroDivisionError: div"):
        handle.result(0.01)


@pytest.mark.parametrize(("keyword", "option"), [("delay", "delay"), ("countdown", "delay"), ("size", "")])
def test_an_option_among_the_arguments_points_to_options(job, keyword, option):
    for send in (job.send, job.s, job.prepare):
        with pytest.raises(BadRequest, match="unexpected keyword") as caught:
            send(1, **{keyword: 5})

        assert (
            f".options({option}=...)" in caught.value.text if option else ".options" not in caught.value.text
        )


def test_awaiting_a_blocking_send_names_asend_and_a_handle_stays_a_plain_value(tq_app, job):
    async def main():
        for handle in (job.send(), job.s().send(), (job.s() | job.s()).send()):
            assert isinstance(handle, Handle) and not inspect.isawaitable(handle)
            with pytest.raises(TypeError, match="use asend"):
                await handle

    asyncio.run(main())
    assert type(job.send()) is Handle


@pytest.mark.parametrize(
    ("code", "cure"),
    [
        (lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL), 'ValueError: .*\n.*kind="process"'),
        (lambda: asyncio.get_event_loop(), 'RuntimeError: .*\n.*kind="process"'),  # noqa: PLW0108
        (lambda: sys.exit(0), "SystemExit: 0\n.*must return"),
    ],
)
def test_a_tasks_error_names_the_cure(tq_app, app, code, cure):
    app.task(name="script")(code).send()

    with pytest.raises(TaskFailed, match=cure):
        on_loop(tq_app, lambda: tq_app.adrain(raise_on_failure=True))  # in a thread, as in a worker
