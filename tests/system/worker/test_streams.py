"""Streams and progress in each executor of a real worker, and in `tq-admin`."""

import json

import pytest

from tests.support.admin import Admin
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, Restarted, TaskFailed

JOBS = """
    import os, time

    def wait_for_reader():
        while not os.path.exists(current().task_id):
            time.sleep(0.01)

    def plain():
        current().progress(0.5, "half")
        current().emit("first")
        wait_for_reader()
        for number in range(3_000):
            current().emit(number)

    async def concurrent():
        current().progress(0.5, "half")
        await current().aemit("first")
        await asyncio.to_thread(wait_for_reader)
        for number in range(3_000):
            await current().aemit(number)

    def stuck():
        current().progress(0.7, f"restart {current().restarts}")
        raise KeyError

    async def astuck():
        stuck()

    for kind, function in (("thread", stuck), ("async", astuck), ("process", stuck)):
        app.task(name=f"jobs.stuck_{kind}", kind=kind)(function)
    for kind in ("thread", "process"):
        app.task(name=f"jobs.plain_{kind}", kind=kind)(plain)
    for kind in ("async", "process"):
        app.task(name=f"jobs.concurrent_{kind}", kind=kind)(concurrent)

    @app.task(kind="process")
    def crashing():
        current().emit(f"attempt {current().attempt}\\x1b[2J")
        if current().attempt == 1:
            wait_for_reader()
            os._exit(1)
        current().emit({"n": 1})

    @app.task
    def failing():
        raise ValueError("\\x1b[2J")

    @app.task
    def endless():
        while True:
            current().emit("tick")
            time.sleep(0.01)
"""


@pytest.fixture
def app(address):
    app = App(address)
    yield app
    app.close()


def test_values_and_progress_arrive_while_the_task_runs(project, app, address):
    project.write(JOBS)
    project.start("--concurrency", "4", "--heartbeat-interval", "3600")

    for name in ("plain_thread", "plain_process", "concurrent_async", "concurrent_process"):
        handle = app.handle(project.send(name))
        stream = handle.stream(DEADLINE_S)
        assert next(stream) == "first"
        wait_until(lambda handle=handle: handle.progress().text == "half")
        (project.directory / handle.id).touch()
        assert list(stream) == list(range(3_000))

    for kind in ("thread", "async", "process"):
        handle = app.handle(project.send(f"stuck_{kind}"))
        for restarts in range(2):
            if restarts:
                handle.retry(restart=True)
            with pytest.raises(TaskFailed, match="KeyError"):
                handle.result(DEADLINE_S)
            assert handle.info().progress == (0.7, f"restart {restarts}")

    handle = app.handle(project.send("endless"))
    stream = handle.stream(DEADLINE_S)
    assert next(stream) == "tick"
    handle.cancel(force=True)
    with pytest.raises(TaskFailed, match="cancelled"):
        list(stream)
    failed = Admin(address).run("stream", project.send("failing"))
    assert failed.exit_code == 1 and "ValueError: \\x1b[2J" in failed.errors

    handle = app.handle(project.send("crashing"))
    stream = handle.stream(DEADLINE_S)
    assert next(stream) == "attempt 1\x1b[2J"
    (project.directory / handle.id).touch()
    assert list(stream) == [Restarted(2), "attempt 2\x1b[2J", {"n": 1}]

    printed = Admin(address).run("stream", handle.id)
    assert printed.out.splitlines() == ["attempt 1\\x1b[2J", "attempt 2\\x1b[2J", '{"n": 1}']
    assert "attempt 2 starts the stream again" in printed.errors
    lines = Admin(address).run("stream", handle.id, "--after", "3", "--format", "json").out.splitlines()
    assert list(map(json.loads, lines)) == [{"id": 4, "type": "value", "data": {"n": 1}}]
