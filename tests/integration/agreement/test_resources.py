"""Opening and resetting a resource."""

import threading
import weakref

import pytest

from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import TaskFailed, current


@pytest.fixture
def task(world, request):
    def register(function):
        name = f"{request.node.name}.{function.__name__}"
        return world.app.task(name=name, max_retries=0)(function)

    return register


@pytest.fixture
def events():
    return []


def numbered(app, events, name, *, is_async=False, uses=None):
    """Define a resource whose values are 1, 2 and so on."""

    def generate():
        if uses is not None:
            uses.get()
        events.append(f"open {name}")
        yield events.count(f"open {name}")
        events.append(f"close {name}")

    async def agenerate():
        for value in generate():
            yield value

    return app.resource(agenerate if is_async else generate)


@pytest.mark.parametrize("kind", ["sync", "async task", "async resource"])
def test_the_task_after_a_reset_gets_a_new_value(world, task, events, kind):
    model = numbered(world.app, events, "model", is_async=kind == "async resource")

    def use(resets):
        number = model.get()
        if resets:
            model.reset()
            model.reset()
            events.append("still in use")
        return number

    async def ause(resets):
        return use(resets)

    run = task(use if kind == "sync" else ause)
    first = run.send(True)
    assert world.finish(first) == 1
    assert events[:3] == ["open model", "still in use", "close model"]
    second = run.send(False)
    assert world.finish(second) > 1  # `tq_app` also opens an async resource for each drain
    assert len(second.info().attempts) == 1


@pytest.mark.parametrize("kind", ["sync", "async task", "async resource"])
def test_a_task_can_reset_and_go_on_with_the_new_value(world, task, events, kind):
    model = numbered(world.app, events, "model", is_async=kind == "async resource")

    def use():
        return [model.get(), model.reset(), model.get(), model.get()]

    async def ause():
        return [await model.aget(), model.reset(), await model.aget(), model.get()]

    assert world.finish(task(use if kind == "sync" else ause).send()) == [1, None, 2, 2]
    assert events[:3] == ["open model", "close model", "open model"]


def test_get_of_an_async_resource_after_the_tasks_own_reset_is_an_error(world, task, events):
    http = numbered(world.app, events, "http", is_async=True)

    @task
    async def use():
        return http.get(), http.reset(), http.get()

    with pytest.raises(TaskFailed, match=r"is being reset.*await resource.aget\(\)"):
        world.finish(use.send())


@pytest.mark.parametrize("is_async", [False, True])
def test_a_reset_includes_the_resources_that_use_the_value(world, task, events, is_async):
    device = numbered(world.app, events, "device")
    model = numbered(world.app, events, "model", is_async=is_async, uses=device)

    @task
    async def use():
        return [await model.aget(), device.reset(), await model.aget(), await device.aget()]

    assert world.finish(use.send()) == [1, None, 2, 2]
    assert events[2:6] == ["close model", "close device", "open device", "open model"]


def test_a_task_that_did_not_get_the_resource_can_reset_it(world, task, events):
    model = numbered(world.app, events, "model")

    @task
    def use():
        return model.get()

    @task
    def reload():
        model.reset()

    assert [world.finish(each.send()) for each in (reload, use, reload, use)] == [None, 1, None, 2]


def test_the_old_value_is_freed_before_the_new_one_is_made(world, task):
    alive = weakref.WeakSet()

    class Weights:
        def __init__(self):
            self.itself, self.others = self, len(alive)
            alive.add(self)

    @world.app.resource
    def model():
        yield Weights()

    @task
    def use():
        weights = model.get()
        model.reset()
        raise MemoryError(f"{weights.others} others")

    for _ in range(2):
        with pytest.raises(TaskFailed, match="0 others"):
            world.finish(use.send())


@pytest.mark.parametrize("is_async", [False, True])
def test_the_error_of_an_opening_keeps_its_type_and_names_the_resource(world, task, is_async):
    @world.app.resource
    def model():
        yield open("/no/such/weights")  # noqa: SIM115

    def use():
        model.get()

    async def ause():
        await model.aget()

    with pytest.raises(TaskFailed) as failure:
        world.finish(task(ause if is_async else use).send())
    assert failure.value.error.startswith("FileNotFoundError")
    assert f"while opening resource {__name__}." in failure.value.error


@pytest.mark.parametrize(
    ("use", "is_async"),
    [("thread", False), ("blocking", False), ("aget", False), ("blocking", True), ("aget", True)],
)
def test_a_wait_for_an_opening_ends_at_the_open_timeout(world, task, use, is_async):
    may_open = threading.Event()

    def model():
        yield may_open.wait(DEADLINE_S)

    async def engine():
        yield await async_wait_until(may_open.is_set)

    resource = world.app.resource(open_timeout="20ms")(engine if is_async else model)

    def in_thread():
        resource.get()

    async def on_loop():
        await resource.aget() if use == "aget" else resource.get()

    run = task(in_thread if use == "thread" else on_loop)
    try:
        for _ in ("the task that begins the opening", "one that finds it in progress"):
            with pytest.raises(TaskFailed) as failure:
                world.finish(run.send())
            name = "engine" if is_async else "model"
            assert failure.value.error.startswith(f"TimeoutError: resource {__name__}.")
            assert f"{name} did not open within its open_timeout of 0.02 s" in failure.value.error
    finally:
        may_open.set()


def test_an_open_timeout_above_30_minutes_pauses_the_time_limit_for_as_long(world, task):
    @world.app.resource(open_timeout="2h")
    def model():
        yield current().remaining

    @task
    def remaining():
        return model.get(), current().remaining

    during, after = world.finish(remaining.send())
    assert after <= 300 < 7_200 < during


def test_the_time_limit_of_a_batch_is_paused_during_an_opening(world, request):
    @world.app.resource
    def model():
        yield current().remaining

    @world.app.batch(name=request.node.name, size=2, timeout="5m")
    def remaining(items):
        return [(model.get(), current().remaining) for _ in items]

    for handle in [remaining.send(0), remaining.send(1)]:
        during, after = world.finish(handle)
        assert after <= 300 < during


def test_a_task_that_gives_up_a_value_also_lets_go_of_what_that_used(world, task, events):
    device = numbered(world.app, events, "device")

    @world.app.resource
    def model():
        if events:
            device.reset()
        yield device.get()

    @task
    def use():
        return [model.get(), model.reset(), model.get()]

    assert world.finish(use.send()) == [1, None, 2]
    assert events == ["open device", "close device", "open device"]
