import inspect

import pytest

from tests.support.logged import logged
from tq import App, current
from tq.app.steps.deploys import branch_waiter


@pytest.fixture
def loop_kind():
    return "asyncio"


@pytest.fixture
def app():
    return App("nowhere.invalid:1")


class Effects(list):
    """A step function that records its argument."""

    def __call__(self, value):
        self.append(value)
        return value

    def failing(self, value, error=None, times=1):
        """Like a call, but raises the first few times."""
        if self(value) and self.count(value) <= times:
            raise ConnectionError(value) if error is None else error
        return value


@pytest.fixture
def effects():
    return Effects()


@pytest.fixture
def warnings():
    """Returns the messages of the tasks' warnings so far, optionally of one event."""
    with logged("warning") as log:
        yield lambda event=None: [line["message"] for line in log.lines(event) if line["component"] == "task"]


class Deploys:
    """Serves one version after another of the task `order`, whose code is a function of the context."""

    def __init__(self, tq_app):
        self.options = {}
        self.children = App("nowhere.invalid:1")
        self.task = self.handle = None
        self._tq_app = tq_app

    def start(self, code, *args):
        self.serve(code)
        self.handle = self.task.send(*args)
        self._tq_app.drain()
        return self.handle

    def serve(self, code):
        """Deploy code, and run the tasks that are due or parked."""
        app = App("nowhere.invalid:1")
        if inspect.iscoroutinefunction(code):

            async def order(*args):
                return await code(current(), *args)

        else:

            def order(*args):
                return code(current(), *args)

        self.task = app.task(name="order", **self.options)(order)
        self._tq_app.serve(app)
        self._tq_app.drain()

    def wake(self, name="go", value=None):
        self.handle.signal(name, value)
        self._tq_app.drain()

    @property
    def cause(self):
        """Why the task is parked, or an empty string."""
        reason = self.handle.info().state_reason
        return reason if reason.startswith("parked:") else ""


@pytest.fixture
def deploys(tq_app, monkeypatch):
    monkeypatch.setattr(branch_waiter, "CATCH_UP_SECONDS_MAX", 0.05)
    return Deploys(tq_app)
