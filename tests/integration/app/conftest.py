import pytest

from tests.support.logged import logged
from tq import App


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
