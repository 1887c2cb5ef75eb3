import asyncio
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from tests.support.logged import logged
from tests.support.waiting import async_wait_until, wait_until
from tq import App, BadRequest
from tq.app.resources import values


@pytest.fixture
def loop_kind():
    return "asyncio"


@pytest.fixture
def app():
    app = App("nowhere.invalid:1")
    yield app
    app.resources.close_sync()


@pytest.fixture
def events():
    return []


def sync_resource(app, events, name):
    @app.resource
    def resource():
        events.append(f"open {name}")
        yield name
        events.append(f"close {name}")

    return resource


def async_resource(app, events, name):
    @app.resource
    async def resource():
        events.append(f"open {name}")
        await asyncio.sleep(0)
        yield name
        await asyncio.sleep(0)
        events.append(f"close {name}")

    return resource


def test_threads_that_race_on_first_use_share_one_value(app, events):
    everyone = threading.Barrier(8)

    @app.resource
    def pool():
        events.append("open")
        threading.Event().wait(0.05)
        yield object()

    def use(_):
        everyone.wait()
        return pool.get()

    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(use, range(8)))) == 1
    assert events == ["open"]


async def test_resources_close_after_the_hooks_in_reverse_order_of_opening(app, events):
    late, early = sync_resource(app, events, "late"), sync_resource(app, events, "early")
    sync_resource(app, events, "unused")
    http = async_resource(app, events, "http")
    app.on_startup(early.get)
    app.on_shutdown(lambda: events.append(f"hook sees {http.get()}"))
    async with app.running():
        assert (http.get(), await late.aget()) == ("http", "late")
    assert events == [
        *("open early", "open http", "open late", "hook sees http"),
        *("close late", "close http", "close early"),
    ]


async def test_a_failing_close_is_logged_and_the_others_still_close(app, events):
    first = sync_resource(app, events, "first")

    @app.resource
    def broken():
        yield first.get()
        raise OSError("gone")

    with logged("error") as log:
        async with app.running():
            broken.get()
    assert events == ["open first", "close first"]
    assert "broken failed to close: OSError('gone')" in log.lines("resource_failed")[0]["message"]


def test_a_failed_open_is_tried_again_by_the_next_use(app, events):
    @app.resource
    def db():
        events.append("try")
        if len(events) == 1:
            raise ConnectionError("refused")
        yield "db"

    with pytest.raises(ConnectionError, match="refused"):
        db.get()
    assert (db.get(), db.get(), events) == ("db", "db", ["try", "try"])


async def test_an_async_resource_that_fails_at_start_up_recovers_for_callers_of_get(app, events):
    @app.resource
    async def http():
        events.append("try")
        if len(events) == 1:
            raise ConnectionError("refused")
        yield "http"

    with logged("error") as log:
        async with app.running():
            with pytest.raises(RuntimeError, match=r"http could not be opened: ConnectionError\('refused'\)"):
                http.get()
            await async_wait_until(lambda: len(events) == 2)
            assert http.get() == "http"
    assert len(log.lines("resource_failed")) == 1


async def test_cancelling_the_first_caller_does_not_cancel_the_opening(app, events):
    began, proceed = asyncio.Event(), asyncio.Event()

    @app.resource
    async def http():
        events.append(asyncio.current_task())
        began.set()
        await proceed.wait()
        yield "http"

    first, second = asyncio.create_task(http.aget()), asyncio.create_task(http.aget())
    await began.wait()
    first.cancel()
    proceed.set()
    assert (await second, len(events)) == ("http", 1)


async def test_a_resource_may_hold_a_task_group(app, events):
    @app.resource
    async def background():
        async with asyncio.TaskGroup() as group:
            yield group
        events.append("joined")

    async with app.running():
        background.get().create_task(asyncio.sleep(0))
    assert events == ["joined"]


def test_outside_a_worker_async_resources_close_with_their_loop_and_open_again_on_the_next(app, events):
    resources = [async_resource(app, events, name) for name in "abc"]

    async def use():
        return [await each.aget() and each.get() for each in resources]

    assert asyncio.run(use()) == asyncio.run(use()) == ["a", "b", "c"]
    assert events == 2 * ["open a", "open b", "open c", "close c", "close b", "close a"]


async def test_an_async_resource_says_why_it_cannot_be_used(app, events):
    http = async_resource(app, events, "http")
    with pytest.raises(RuntimeError, match=r"is not open.*await resource.aget\(\)"):
        http.get()
    async with app.running():
        with pytest.raises(RuntimeError, match="none is running here"):
            await asyncio.to_thread(http.get)
        with pytest.raises(RuntimeError, match="belongs to another event loop"):
            await asyncio.to_thread(asyncio.run, http.aget())


async def test_a_replacement_loop_opens_its_own_async_resources_and_shares_the_sync_ones(app, events):
    db, http = sync_resource(app, events, "db"), async_resource(app, events, "http")

    async def replacement():
        async with app.running():
            return db.get(), http.get()

    app.resources.keep("worker")
    async with app.running():
        assert await asyncio.to_thread(asyncio.run, replacement()) == ("db", "http")
        app.resources.release("worker")
        assert events == ["open http", "open http", "open db", "close http"]
    assert events[4:] == ["close db", "close http"]


async def test_overrides_nest_reach_other_threads_and_open_nothing(app, events):
    http = async_resource(app, events, "http")
    with http.override("outer") as fake:
        async with app.running():
            with http.override(None):
                assert await http.aget() is None
            assert await asyncio.to_thread(http.get) == fake == "outer"
    assert events == []
    assert await http.aget() == "http"


async def test_resources_that_need_each_other_fail_instead_of_hanging(app):
    @app.resource
    def hen():
        yield egg.get()

    @app.resource
    def egg():
        yield hen.get()

    @app.resource
    async def itself():
        yield await itself.aget()

    with pytest.raises(RuntimeError, match=r"hen -> .*egg -> .*hen"):
        hen.get()
    with pytest.raises(RuntimeError, match="need each other"):
        await itself.aget()


async def test_a_generator_may_already_be_a_context_manager(app):
    @app.resource
    @contextmanager
    def db():
        yield "db"

    @app.resource
    @asynccontextmanager
    async def http():
        yield "http"

    assert (db.get(), await http.aget()) == ("db", "http")


def test_a_function_that_cannot_be_a_resource_fails_with_an_example(app):
    def needs_argument(url):
        yield url

    with pytest.raises(BadRequest, match=r"(?s)must yield its value.*yield connection"):
        app.resource(lambda: "client")
    with pytest.raises(BadRequest, match="must take no arguments"):
        app.resource(needs_argument)


@pytest.mark.parametrize("timeout", [0, "0s", -1, "soon", True])
def test_a_bad_open_timeout_is_rejected_with_the_name_of_the_resource(app, timeout):
    def db():
        yield

    with pytest.raises(BadRequest, match=r"open_timeout of resource \S+\.db is "):
        app.resource(open_timeout=timeout)(db)


def test_an_opening_goes_on_after_its_open_timeout(app, events):
    may_open = threading.Event()

    @app.resource(open_timeout=0.01)
    def model():
        events.append("open")
        wait_until(may_open.is_set)
        yield "model"

    def try_get():
        with suppress(TimeoutError):
            return model.get()

    assert try_get() is None
    may_open.set()
    wait_until(try_get)
    assert (model.get(), events) == ("model", ["open"])


async def test_a_generators_own_error_is_not_taken_for_the_open_timeout(app):
    @app.resource(open_timeout="1h")
    def db():
        raise TimeoutError("no route")
        yield

    with pytest.raises(TimeoutError, match="no route"):
        db.get()
    with pytest.raises(TimeoutError, match="no route"):
        await db.aget()


def test_a_forked_child_opens_its_own_and_never_closes_its_parents():
    program = """
        import os, sys
        from tq import App
        app, name = App(), "parent"

        @app.resource
        def db():
            owner = name
            try:
                yield owner
            finally:
                os.write(1, f"{name} closes {owner}\\n".encode())

        db.get()
        if os.fork() == 0:
            name = "child"
            sys.exit(db.get() != "child")
        assert os.wait()[1] == 0
    """
    output = subprocess.check_output([sys.executable, "-c", textwrap.dedent(program)], text=True)
    assert output.splitlines() == ["child closes child", "parent closes parent"]


def test_under_tq_app_sync_resources_outlive_a_drain_and_nested_drains_get_async_ones(tq_app, app, events):
    db, http = sync_resource(app, events, "db"), async_resource(app, events, "http")

    @app.task
    async def fetch():
        return http.get()

    @app.task
    def store():
        return db.get(), fetch.send().result()

    assert tq_app.finish(store.send()) == ["db", "http"]
    with http.override("fake"):
        assert tq_app.finish(store.send()) == ["db", "fake"]
    assert (events.count("open db"), events.count("close db")) == (1, 0)
    assert events.count("open http") == events.count("close http")
    tq_app.close()
    assert events[-1] == "close db"


async def test_an_async_resource_can_get_one_that_is_defined_later(app, events):
    @app.resource
    async def api():
        yield f"api over {http.get()}"
        events.append("close api")

    @app.resource
    async def http():
        yield "http"
        events.append("close http")

    async with app.running():
        assert api.get() == "api over http"
    assert events == ["close api", "close http"]


async def test_async_resources_that_get_each_other_name_the_cycle(app):
    @app.resource
    async def first():
        yield second.get()

    @app.resource
    async def second():
        yield first.get()

    with pytest.raises(RuntimeError, match=r"need each other to open: .*first -> .*second -> .*first"):
        await first.aget()


async def test_get_in_a_start_up_hook_says_when_the_resource_opens(app):
    @app.resource
    async def http():
        yield "http"

    async with app.resources.running():
        with pytest.raises(RuntimeError, match="it opens after the start-up hooks"):
            http.get()


def test_a_reset_outside_a_task_closes_at_once_and_an_override_ignores_it(app, events):
    db = sync_resource(app, events, "db")
    db.reset()
    db.get()
    with db.override("fake"):
        db.reset()
    assert events == ["open db"]
    db.reset()
    assert events == ["open db", "close db"]
    assert (db.get(), len(events)) == ("db", 3)


def test_a_generator_may_reset_a_resource_that_it_finds_broken(app, events):
    device = sync_resource(app, events, "device")

    @app.resource
    def model():
        device.get()
        device.reset()
        yield device.get()

    assert (model.get(), events) == ("device", ["open device", "close device", "open device"])


def test_resources_that_need_each_other_in_two_threads_fail_instead_of_hanging(app):
    began = {"hen": threading.Event(), "egg": threading.Event()}

    def meet(own, other):
        began[own].set()
        began[other].wait()

    @app.resource
    def hen():
        meet("hen", "egg")
        yield egg.get()

    @app.resource
    def egg():
        meet("egg", "hen")
        yield hen.get()

    with ThreadPoolExecutor(2) as threads:
        for future in [threads.submit(hen.get), threads.submit(egg.get)]:
            assert "need each other" in str(future.exception())


def test_a_slow_opening_is_logged_with_its_name(app, monkeypatch):
    monkeypatch.setattr(values, "SLOW_OPENING_S", 0.001)

    @app.resource
    def model():
        wait_until(lambda: log.text.endswith("\n"))
        yield

    with logged("warning") as log:
        model.get()
    assert "model is still opening" in log.lines("resource_slow")[0]["message"]


def test_a_task_that_waits_for_another_under_tq_app_does_not_hang_on_a_reset(
    tq_app, app, events, monkeypatch
):
    monkeypatch.setattr(values, "STUCK_S_MAX", 0.01)
    db = sync_resource(app, events, "db")

    @app.task
    def inner():
        return db.get()

    @app.task
    def outer():
        db.get()
        db.reset()
        return inner.send().result()

    assert tq_app.finish(outer.send()) == "db"
    assert events == ["open db", "open db", "close db"]
