"""Cleanup for simulator tests."""

from asyncio.events import _set_running_loop
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def unregister_virtual_loop() -> Iterator[None]:
    """A virtual loop stays registered as running, which would make the next asyncio.run fail."""
    yield
    _set_running_loop(None)
