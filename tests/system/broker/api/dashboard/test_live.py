"""Pages report a lost event stream or broker, and recover without a reload."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, WebSocketRoute

from lab.ports import ReservedPort
from tests.support.brokers import start_broker
from tests.support.waiting import wait_until
from tests.system.broker.api.dashboard.site import Site, Tab, serving
from tq import Client

RETRY_MS_MAX = 15_000
"""The longest wait between two attempts."""
STEP_MS = 500
POLL_MS = 4_000
QUIET_MS = 3_000
"""Longer than the minimum interval between list refreshes."""
ATTEMPTS_UNTIL_RARE = 6
"""After this many failed reconnects, the backoff exceeds the polling interval."""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A broker on a reserved REST port, so that it can restart there."""
    with ReservedPort() as port, serving(tmp_path, "--rest-port", str(port.number)) as found:
        yield found


def test_page_is_stale_during_an_outage_and_then_recovers(browser: Browser, site: Site) -> None:
    tab = Tab(browser, site.origin)
    tab.may_fail = True
    site.client.submit_task("unserved-type")
    # Disable prefetching, so that other pages cannot load during the outage.
    tab.page.add_init_script("window.requestIdleCallback = () => 0")
    tab.open("/", "overview")
    tab.wait_for("() => document.body.dataset.live === 'live'")
    assert tab.find("count-pending").locator("b").inner_text() == "1"

    site.broker.kill()
    tab.wait_for("() => document.body.dataset.live === 'stale'")
    tab.find("stale").wait_for()
    assert tab.find("count-pending").locator("b").inner_text() == "1", "what was known stays to be seen"
    tab.page.get_by_role("navigation").get_by_role("link", name="Queues").click()
    tab.page.get_by_text("could not be loaded").wait_for()

    with start_broker(site.directory, "--rest-port", site.origin.rpartition(":")[2]) as broker:
        addresses = broker.wait_for_event("ready")["addresses"]
        assert isinstance(addresses, dict)
        with Client(str(addresses["tcp"])) as client:
            client.submit_task("unserved-type")
            tab.shown("queues")
            tab.page.get_by_role("navigation").get_by_role("link", name="Overview").click()
            tab.shown("overview")
            wait_until(
                lambda: tab.find("count-pending").locator("b").inner_text() == "2",
                what="the page did not go on",
            )
            assert tab.find("stale").count() == 0
    tab.check()
    tab.close()


def test_page_polls_without_the_event_stream(browser: Browser, site: Site) -> None:
    tab = Tab(browser, site.origin)
    tab.may_fail = True
    tab.page.route_web_socket("**/api/v1/events*", lambda route: route.close())
    tab.open("/", "overview")
    tab.wait_for("() => document.body.dataset.live === 'polling'")

    site.client.submit_task("unserved-type")

    wait_until(
        lambda: tab.find("count-pending").locator("b").inner_text() == "1", what="the page did not ask again"
    )
    tab.check()
    tab.close()


def test_reconnect_backoff_grows_up_to_a_limit(browser: Browser, site: Site) -> None:
    tab = Tab(browser, site.origin)
    tab.may_fail = True
    tab.page.clock.install()
    attempts: list[str] = []

    def refuse(route: WebSocketRoute) -> None:
        attempts.append(route.url)
        route.close()

    tab.page.route_web_socket("**/api/v1/events*", refuse)
    tab.open("/", "overview")
    tab.wait_for("() => document.body.dataset.live === 'polling'")

    waits = []
    for _ in range(7):
        seen, passed_ms = len(attempts), 0
        while len(attempts) == seen and passed_ms < 2 * RETRY_MS_MAX:
            tab.page.clock.run_for(STEP_MS)
            passed_ms += STEP_MS
        waits.append(passed_ms)

    assert max(waits[-2:]) >= RETRY_MS_MAX / 2
    assert max(waits) <= RETRY_MS_MAX + 4 * STEP_MS
    assert sum(waits) >= 4 * max(waits[:2]), f"they do not grow: {waits}"
    tab.check()
    tab.close()


def test_task_list_refreshes_only_when_the_statistics_change(browser: Browser, site: Site) -> None:
    tab = Tab(browser, site.origin)
    event_bus: list[WebSocketRoute] = []
    tab.page.route_web_socket("**/api/v1/events*", lambda route: event_bus.append(route))
    tab.page.clock.install()
    tab.open("/tasks", "tasks")
    wait_until(lambda: event_bus, what="the page does not listen")
    stats = site.call("GET", "/stats")
    # Polling must return the same statistics as the stream.
    tab.page.route("**/api/v1/stats*", lambda route: route.fulfill(json=stats))

    def readings() -> int:
        return sum("/api/v1/tasks?" in url for url in tab.requests)

    def push(pending: int) -> int:
        """Push this pending count and return how many times the list has been fetched."""
        tab.page.clock.run_for(QUIET_MS)
        stats["pending_count"] = pending
        event_bus[-1].send(json.dumps({**stats, "type": "stats", "at": "2026-01-01T00:00:00Z"}))
        tab.page.locator("#nav b", has_text=re.compile(f"^{pending}$")).first.wait_for()
        tab.shown("tasks")
        return readings()

    def push_until_fetched(pending: int) -> int:
        """Push until the list is fetched, which is rate limited."""
        before = readings()
        return wait_until(
            lambda: now if (now := push(pending)) > before else 0, what="the list is not read again"
        )

    first = push_until_fetched(1)
    assert push(1) == first
    site.client.submit_task("unserved-type")
    assert push_until_fetched(2) == first + 1
    wait_until(lambda: len(tab.rows("tasks")) == 1, what="the new task is not shown")
    tab.check()
    tab.close()


def test_stream_reconnects_as_soon_as_the_broker_is_back(browser: Browser, site: Site) -> None:
    tab = Tab(browser, site.origin)
    tab.may_fail = True
    tab.page.clock.install()
    stats = {**site.call("GET", "/stats"), "type": "stats", "at": "2026-01-01T00:00:00Z"}
    is_down = True

    def dial(route: WebSocketRoute) -> None:
        if is_down:
            route.close()
        else:
            route.send(json.dumps(stats))

    tab.page.route_web_socket("**/api/v1/events*", dial)
    tab.page.route("**/api/v1/stats", lambda route: route.abort() if is_down else route.continue_())
    tab.open("/cluster", "cluster")
    for _ in range(ATTEMPTS_UNTIL_RARE):
        tab.page.clock.run_for(RETRY_MS_MAX)
    tab.wait_for("() => document.body.dataset.live === 'stale'")

    is_down = False
    tab.page.clock.run_for(POLL_MS)

    tab.wait_for("() => document.body.dataset.live === 'live'")
    tab.check()
    tab.close()


@pytest.mark.parametrize("body", ["", '{"leader": '])
def test_a_reply_that_is_cut_short_counts_as_no_response(tab: Tab, body: str) -> None:
    tab.page.route("**/api/v1/cluster", lambda route: route.fulfill(status=200, body=body))
    tab.page.goto(tab.origin)
    tab.page.get_by_text("The broker is not responding.").first.wait_for()
