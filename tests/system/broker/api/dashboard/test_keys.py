"""With authentication on, the dashboard prompts for a key and offers only permitted actions."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from tests.integration.broker.auth.broker_files import write_config
from tests.system.broker.api.dashboard.site import Site, Tab, enter_key, serving

TOKENS = {
    "ops": ("ops-token-1", "admin"),
    "viewer": ("viewer-token-2", "read_tasks"),
    "clerk": ("clerk-token-3", "submit_tasks, read_tasks"),
    "worker": ("worker-token-4", "work_tasks"),
}
"""key name -> its token, its permissions"""
CHANGING = ("cancel", "retry", "delete", "purge", "pause", "drain", "submit", "clone", "set-priority")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("keys")
    config = write_config(directory, TOKENS)
    with serving(directory, "--config", str(config), key="ops-token-1") as found:
        found.client.submit_task("unserved-type", queue="mail")
        yield found


@pytest.fixture
def tab(browser: Browser, site: Site) -> Iterator[Tab]:
    found = Tab(browser, site.origin)
    found.may_fail = True
    yield found
    found.check()
    found.close()


def buttons(tab: Tab, path: str, name: str) -> set[str]:
    """The changing actions that a page offers."""
    tab.open(path, name)
    return {one for one in CHANGING if tab.find(one).count()}


def test_the_shell_is_served_without_a_key_and_nothing_is_shown_before_one_is_given(tab: Tab) -> None:
    tab.page.goto(tab.origin + "/queues")
    tab.page.locator('dialog[data-test="key"][open]').wait_for()
    assert tab.page.get_by_text("mail").count() == 0

    enter_key(tab, "no-such-key")
    tab.page.get_by_text("API key is not valid").wait_for()
    assert tab.page.get_by_text("mail").count() == 0

    enter_key(tab, "ops-token-1")
    tab.shown("queues")
    assert tab.rows("queues") == ["mail"]
    tab.wait_for("() => document.body.dataset.live === 'live'")


LEAVE_WHEN_REFUSED = """
const realFetch = fetch;
window.fetch = async (url, options) => {
  const response = await realFetch(url, options);
  if (response.status === 401 && url.includes('/api/v1/schedules')) {
    const aborted = new Promise((resolve) => options.signal.addEventListener('abort', resolve));
    document.querySelector('#nav a[href="/queues"]').click();
    if (!options.signal.aborted) await aborted;
    window.hasLeft = true;
  }
  return response;
};
"""
"""Leaves the schedules between the headers and the body of their 401."""


def test_a_refusal_whose_body_is_never_read_is_not_an_expired_sign_in(tab: Tab) -> None:
    tab.page.add_init_script(LEAVE_WHEN_REFUSED)
    tab.page.goto(tab.origin + "/schedules")
    tab.wait_for("() => window.hasLeft")
    assert tab.find("sign-in").count() == 0

    enter_key(tab, "ops-token-1")
    tab.shown("queues")
    assert tab.rows("queues") == ["mail"]


def test_a_key_is_kept_for_the_tab_only_and_can_be_forgotten(tab: Tab, browser: Browser) -> None:
    tab.page.goto(tab.origin + "/queues")
    enter_key(tab, "ops-token-1")
    tab.shown("queues")
    tab.page.reload()
    tab.shown("queues")
    assert tab.page.evaluate("() => JSON.stringify(localStorage)").count("ops-token-1") == 0
    assert "ops-token-1" not in " ".join(tab.requests)
    assert tab.page.context.cookies() == []

    other = tab.page.context.new_page()
    other.goto(tab.origin + "/queues")
    other.locator('dialog[data-test="key"][open]').wait_for()
    other.close()

    tab.find("forget").click()
    tab.page.locator('dialog[data-test="key"][open]').wait_for()


def test_only_permitted_actions_are_offered(tab: Tab, browser: Browser, site: Site) -> None:
    task_id = site.client.submit_task("unserved-type", queue="mail")
    found = {}
    for name in ("viewer", "clerk", "ops"):
        one = Tab(browser, site.origin)
        one.may_fail = True
        one.page.goto(one.origin + "/")
        enter_key(one, TOKENS[name][0])
        one.shown("overview")
        found[name] = (
            buttons(one, f"/tasks/{task_id}", "task")
            | buttons(one, "/queues", "queues")
            | buttons(one, "/tasks", "tasks")
        )
        one.check()
        one.close()

    assert found == {
        "viewer": set(),
        "clerk": {"submit", "clone", "set-priority"},
        "ops": {"cancel", "clone", "submit", "pause", "purge", "set-priority"},
    }


def test_missing_read_permission_is_explained(tab: Tab) -> None:
    tab.page.goto(tab.origin + "/tasks")
    enter_key(tab, "worker-token-4")
    # The list may show a permission error until the key has been identified.
    page = tab.shown("locked")
    assert "worker lacks the read_tasks permission" in page.inner_text()
    assert "This key can only run a worker" in page.inner_text()
    assert tab.rows("tasks") == []
    assert tab.page.get_by_role("navigation").get_by_role("link").count() == 0


@pytest.mark.parametrize("pasted", ["\u201cops-token-1\u201d", "ops-\u200btoken-1"])
def test_a_malformed_key_is_named_and_the_prompt_stays(tab, pasted):
    tab.page.goto(tab.origin + "/queues")
    enter_key(tab, pasted)
    tab.find("problem").get_by_text("malformed").wait_for()
    for _ in range(3):
        tab.page.keyboard.press("Escape")

    enter_key(tab, "ops-token-1")

    tab.shown("queues")


def test_a_new_key_replaces_the_identity_and_its_actions(tab):
    tab.page.goto(tab.origin + "/queues")
    enter_key(tab, "ops-token-1")
    tab.find("purge").first.wait_for()
    tab.page.evaluate("() => sessionStorage.setItem('tq.key', 'revoked')")

    enter_key(tab, "viewer-token-2")

    tab.page.locator("#who").get_by_text("viewer").wait_for()
    tab.shown("queues")
    assert tab.find("purge").count() == 0
