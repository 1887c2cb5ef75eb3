"""One browser per package, one broker and worker per module, and one tab per test."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from tests.system.broker.api.dashboard.site import Site, Tab, browsing, serving, working


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    with browsing() as found:
        yield found


@pytest.fixture(scope="module")
def reply_delay_ms() -> int:
    """A module overrides this to run its tests with slow replies too, on a new broker."""
    return 0


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, reply_delay_ms: int) -> Iterator[Site]:
    with serving(tmp_path_factory.mktemp("dashboard")) as found, working(found):
        yield found


@pytest.fixture
def tab(browser: Browser, site: Site, reply_delay_ms: int) -> Iterator[Tab]:
    found = Tab(browser, site.origin)
    if reply_delay_ms:
        found.delay_replies(reply_delay_ms)
    yield found
    found.check()
    found.close()
