import asyncio
import os
import sys
from dataclasses import replace

import msgpack
import psutil
import pytest

from tests.integration.worker.harness import running_worker
from tests.support.logged import logged
from tests.support.paths import ROOT
from tests.support.waiting import async_wait_until, wait_until
from tq import App
from tq.app.loading import load_app
from tq.app.values.serialization import pack_arguments
from tq.clock import ManualClock
from tq.messages import Extend
from tq.model.task import Cause
from tq.worker.executors import recycling
from tq.worker.runtime import WorkerOptions

INDEX_AT_IMPORT = os.environ.get("TQ_PROCESS_INDEX")
OPTIONS = WorkerOptions(concurrency=1, app_path=f"{__name__}:app")
app = App()


@app.resource
def model():
    wait_until(lambda: os.path.exists("may_open"))
    yield os.getpid()


@app.task(name="predict", kind="process")
def predict():
    return model.get()


@app.resource(open_timeout="20ms")
def impatient():
    yield model.get()


@app.task(name="hurry", kind="process")
def hurry():
    return impatient.get()


@app.task(name="identify", kind="process")
def identify(gate="", crashes=False):
    wait_until(lambda: not gate or os.path.exists(gate))
    if crashes:
        os._exit(1)
    siblings = [each for each in psutil.Process().parent().children() if each.pid != os.getpid()]
    return INDEX_AT_IMPORT, os.getpid(), [each.pid for each in siblings]


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("TQ_PROCESS_INDEX", "7")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def send(it, name, *args):
    return it.broker.submit(name, pack_arguments(args, {}, of=name))


async def result(it, key):
    settled = await it.broker.settlement(key)
    assert settled.cause == Cause.DONE, settled.error
    return msgpack.unpackb(settled.result)


async def test_a_child_opens_a_resource_outside_the_time_limit_but_not_forever(directory):
    clock = ManualClock()

    async def wait_in_opening(ms):
        key = send(it, "predict")
        await async_wait_until(lambda: any(each.items[0][:2] == key for each in it.broker.of_type(Extend)))
        clock.advance(ms)
        return key

    async with running_worker(app, OPTIONS, clock=clock) as it:
        hurried = await it.broker.settlement(send(it, "hurry"))
        assert "impatient did not open within its open_timeout of 0.02 s" in hurried.error
        stuck = await it.broker.settlement(await wait_in_opening(3_600_000))
        assert stuck.cause == Cause.TIMEOUT
        slow = await wait_in_opening(600_000)
        await asyncio.sleep(0.25)  # gives the sweep a chance to stop it, which it must not
        (directory / "may_open").touch()
        assert await result(it, slow) != os.getpid()


async def test_a_child_takes_the_lowest_free_index(directory):
    async with running_worker(app, replace(OPTIONS, concurrency=2), clock=ManualClock()) as it:
        crash = send(it, "identify", "crash", True)
        index, second, _ = await result(it, send(it, "identify"))
        assert index == "1"
        busy = send(it, "identify", "end")
        await async_wait_until(lambda: it.worker.counts.running == 2)
        (directory / "crash").touch()
        assert (await it.broker.settlement(crash)).cause == Cause.CRASH
        assert (await result(it, send(it, "identify")))[0] == "0"
        (directory / "end").touch()
        assert (await result(it, busy))[:2] == ["1", second]


async def test_a_replacement_has_the_same_index_runs_alone_and_changed_code_is_logged(directory, monkeypatch):
    monkeypatch.setattr(recycling, "TASKS_PER_CHILD", 1)
    monkeypatch.setattr(recycling, "AGE_S_MIN", 0)
    monkeypatch.syspath_prepend(directory)
    module = directory / "deployed.py"
    module.write_text(f"from {__name__} import app\n")
    options = replace(OPTIONS, app_path="deployed:app")

    with logged("warning") as log:
        async with running_worker(load_app(options.app_path), options, clock=ManualClock()) as it:
            del sys.modules["deployed"]
            module.write_text(f"{module.read_text()}VERSION = 2\n")
            pid = old = (await result(it, send(it, "identify")))[1]
            while pid == old:
                index, pid, siblings = await result(it, send(it, "identify"))
            assert index == "0" and old not in siblings
            await async_wait_until(lambda: "code_changed" in log.text)
    (line,) = log.lines("code_changed")
    assert f"{module} has changed" in line["message"] and "restart the worker" in line["message"]


def test_each_process_opens_its_resources_once_and_closes_them_at_shutdown(project):
    project.write("""
        def note(event):
            with open("events", "a") as file:
                print(os.getpid(), event, file=file)

        @app.resource
        async def http():
            note("open http")
            yield os.getpid()
            note("close http")

        @app.resource
        def db():
            note("open db")
            yield os.getpid()
            note("close db")

        @app.task
        def in_thread():
            return db.get()

        @app.task
        async def on_loop():
            return http.get()

        @app.task(kind="process")
        async def in_child():
            assert http.get() == db.get() == os.getpid()
            return os.getpid()
    """)
    worker = project.start("--concurrency", "1")
    pids = {project.result(project.send(name)) for name in 2 * ("in_thread", "on_loop", "in_child")}
    assert worker.stop() == 0
    events = [line.split(" ", 1) for line in (project.directory / "events").read_text().splitlines()]
    assert len(pids) == 2
    for pid in pids:
        own = [event for owner, event in events if owner == str(pid)]
        assert own == ["open http", "open db", "close db", "close http"]
