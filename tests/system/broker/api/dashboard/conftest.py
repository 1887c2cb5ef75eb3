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
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with serving(tmp_path_factory.mktemp("dashboard")) as found, working(found):
        yield found


@pytest.fixture
def tab(browser: Browser, site: Site) -> Iterator[Tab]:
    found = Tab(browser, site.origin)
    yield found
    found.check()
    found.close()
