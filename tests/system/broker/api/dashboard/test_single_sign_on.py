"""The dashboard behind a proxy that signs users in. Here nginx takes the user from a cookie.

`make interop` tests the whole sign-in with oauth2-proxy.
"""

import pytest

from lab.proxies import Nginx
from tests.integration.broker.auth.broker_files import reload
from tests.support.proxy_users import auth
from tests.system.broker.api.dashboard.sign_in import SIGN_IN, set_user
from tests.system.broker.api.dashboard.site import Tab, serving


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("users"), key="other-key", config=auth()) as found:
        yield found


@pytest.fixture(scope="module")
def nginx(site):
    with Nginx(site.origin.removeprefix("http://"), {"proxy_http_version": SIGN_IN}) as found:
        yield found


@pytest.fixture
def tab(browser, nginx):
    found = Tab(browser, nginx.url)
    found.may_fail = True
    set_user(found, "viewer@example.com")
    yield found
    found.check()
    found.close()


@pytest.mark.parametrize("cookie", ["", "expired"], ids=["401", "redirect"])
def test_an_expired_sign_in_is_renewed_without_a_key(tab, cookie):
    tab.open("/queues", "queues")
    tab.page.locator('body[data-live="live"]').wait_for()
    assert tab.find("user").inner_text() == "viewer@example.com"
    set_user(tab, cookie)
    tab.find("sign-in").wait_for()
    assert tab.find("key").count() == 0

    set_user(tab, "another@example.com")
    tab.page.get_by_role("button", name="Sign in again").click()
    tab.find("user").get_by_text("another@example.com").wait_for()
    tab.shown("queues")


def test_a_user_without_a_rule_is_told_so(tab):
    set_user(tab, "outsider")
    text = tab.open("/", "unreachable").inner_text()

    assert "No access" in text and "user 'outsider' matches no rule" in text


def test_an_open_page_follows_a_change_of_the_rules(tab, site):
    tab.open("/tasks", "tasks")
    tab.page.locator('body[data-live="live"]').wait_for()
    assert tab.find("submit").count() == 0
    (site.directory / "tq.yaml").write_text(auth('[{user: "*@example.com", permissions: [admin]}]'))
    reload(site.broker)

    tab.find("submit").wait_for()
