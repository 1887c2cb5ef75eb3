import pytest

from tests.support.release import accepting_any_broker


@pytest.fixture(autouse=True)
def any_broker():
    """The examples, like those of the protocol page, are of version 1."""
    with accepting_any_broker():
        yield
