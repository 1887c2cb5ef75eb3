"""The Limits page shows the busiest keys and edits overrides."""

from tests.support.waiting import wait_until
from tests.system.broker.api.dashboard.site import close_keys


def test_limits_page_lists_keys_and_edits_overrides(tab, site):
    task = {"task_type": "unserved", "rate": {"limit": "1/h", "key": "<b>acme</b>", "name": "vendor"}}
    for _ in range(3):
        site.call("POST", "/tasks", task)

    tab.open("/limits", "limits")
    row = tab.page.locator("table[data-test=keys] tr", has_text="<b>acme</b>")
    row.get_by_text("1/h").wait_for()
    assert row.locator("td").last.inner_text() == "3"

    tab.find("set-override").click()
    tab.confirm(scope="limit", name="vendor", rate="2/h")
    row.get_by_text("2/h").wait_for()
    tab.find("clear-override").click()
    tab.confirm()
    wait_until(lambda: not site.client.limits().overrides, what="the override is still set")


def test_limits_page_shows_and_reopens_closed_keys(tab, site):
    close_keys(site, "closing")

    tab.open("/limits", "limits")
    rows = tab.page.locator("table[data-test=keys] tr")
    rows.filter(has_text="paused until").wait_for()
    rows.filter(has_text="broken until").locator("[data-test=reopen-key]").click()
    tab.confirm()

    wait_until(lambda: site.client.limits(2).keys[1].closed == "", what="the key is still broken")
    assert site.client.reopen_limit("closing") == 1
