"""The dashboard under a path prefix of a real nginx, with keys on."""

import httpx
import pytest

from lab.proxies import Nginx
from tests.integration.broker.auth.broker_files import write_config
from tests.support.waiting import wait_until
from tests.system.broker.api.dashboard.site import Tab, enter_key, serving
from tq.broker.api.rest.routes.dashboard import PAGES

KEY = "ops-token-1"
BEARER = {"Authorization": f"Bearer {KEY}"}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("nginx")
    config = write_config(directory, {"ops": (KEY, "admin")})
    with serving(directory, "--config", str(config), key=KEY) as found:
        yield found


def nginx_for(site, edits=None):
    return Nginx(site.origin.removeprefix("http://"), edits)


@pytest.fixture(scope="module")
def nginx(site):
    with nginx_for(site) as found:
        yield found


@pytest.fixture
def tab(browser, nginx):
    found = Tab(browser, nginx.url)
    found.may_fail = True  # the first request has no key
    found.page.goto(nginx.url)
    enter_key(found, KEY)
    found.shown("overview")
    yield found
    found.check()
    assert [url for url in found.requests if not url.startswith((nginx.url, "data:"))] == []
    found.close()


def links_outside_the_prefix(tab):
    links = tab.page.evaluate("() => [...document.querySelectorAll('a[href]')].map((link) => link.href)")
    return [link for link in links if not link.startswith(f"{tab.origin}/")]


def test_every_page_loads_and_links_under_the_prefix(tab, site):
    site.client.submit_task("unserved", queue="mail")
    for path, name in PAGES.items():
        tab.open(path, name)
        assert links_outside_the_prefix(tab) == []
    assert not tab.page.locator("#unloaded").is_visible()


def test_navigation_events_and_writes(tab, site):
    tab.page.locator('body[data-live="live"]').wait_for()
    task_id = site.client.submit_task("unserved")
    tab.chord("gt")
    tab.shown("tasks")
    assert tab.page.locator("#nav [aria-current=page]").get_attribute("href") == "/tq/tasks"
    tab.page.locator(f'a[href="/tq/tasks/{task_id}"]').click()
    tab.shown("task")
    assert tab.page.url == f"{tab.origin}/tasks/{task_id}"

    tab.find("cancel").click()
    tab.confirm()
    site.wait_for_status("cancelled", task_id)
    tab.page.go_back()
    tab.shown("tasks")


def test_swagger_ui_submits_under_the_prefix(tab):
    page = tab.page
    page.goto(f"{tab.origin}/docs")
    page.set_extra_http_headers(BEARER)
    page.locator('.opblock-post [data-path="/api/v1/tasks"]').click()
    page.get_by_role("button", name="Try it out").click()
    with page.expect_response("**/tq/api/v1/tasks") as submitted:
        page.get_by_role("button", name="Execute").click()
    assert submitted.value.status == 201
    assert submitted.value.headers["location"].startswith("/tq/api/v1/tasks/")


def test_names_in_paths_arrive_unchanged(nginx, site):
    queue = "a//b/../c"
    site.client.submit_task("unserved", queue=queue)
    httpx.post(f"{nginx.url}/api/v1/queues/a%2F%2Fb%2F..%2Fc/pause", headers=BEARER).raise_for_status()
    assert [each.queue for each in site.client.stats().queues if each.paused] == [queue]


def test_missing_proxy_headers_are_named(browser, site):
    edits = {"proxy_set_header X-Forwarded-Prefix /tq;": "", "Host $http_host": "Host $host"}
    with nginx_for(site, edits) as nginx, browser.new_page() as page:
        page.goto(f"{nginx.url}/")
        wait_until(
            page.get_by_text("X-Forwarded-Prefix").is_visible, what="the page does not name the header"
        )
        origin = {"Origin": f"http://{nginx.address}"}
        refused = httpx.post(f"{nginx.url}/api/v1/tasks", json={"task_type": "a"}, headers=BEARER | origin)

    assert refused.status_code == 403
    assert "to host '127.0.0.1' denied" in refused.json()["error"]
