"""The Limits page shows the busiest keys and edits overrides."""

from tests.support.waiting import wait_until
from tests.system.broker.api.dashboard.site import close_keys
from tq import Rate


def test_limits_page_lists_keys_and_edits_overrides(tab, site):
    task = {"task_type": "unserved", "rate": {"limit": "1/h", "key": "<b>acme</b>", "name": "vendor"}}
    for _ in range(3):
        site.call("POST", "/tasks", task)

    tab.open("/limits", "limits")
    row = tab.page.locator("table[data-test=keys] tr", has_text="<b>acme</b>")
    row.get_by_text("1/h").wait_for()
    assert row.locator("[data-unit=waiting]").inner_text() == "3"

    tab.find("set-override").click()
    tab.page.locator("dialog [name=target]").select_option("limit vendor")
    tab.confirm(rate="2/h")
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


def test_change_fills_in_a_row_and_changes_only_what_is_edited(tab, site):
    for _ in range(2):
        site.client.submit_task("unserved", rate=Rate("100/h", "acme", burst=100, name="hourly"))
    tab.open("/limits", "limits")
    row = tab.page.locator("table[data-test=keys] tr", has_text="hourly")

    row.get_by_text("Change").click()
    assert tab.page.locator("dialog [name=rate]").input_value() == "100/h"
    assert tab.page.locator("dialog [name=concurrency]").count() == 0
    tab.confirm(rate="200/h")
    row.get_by_text("200/h (burst 100)").wait_for()
    change = tab.find("overrides").locator("tr", has_text="hourly").get_by_text("Change")
    change.click()
    tab.confirm(burst="50")
    row.get_by_text("200/h (burst 50)").wait_for()
    change.click()
    tab.confirm(rate="")

    row.get_by_text("100/h (burst 50)").wait_for()
    (override,) = site.client.limits().overrides
    assert override.key == "acme"
    site.client.clear_limit(name="hourly", key="acme")


def test_a_tenant_gets_a_weight_from_its_row(tab, site):
    site.client.submit_task("unserved", queue="work", fair_by="gold")
    tab.open("/limits", "limits")
    row = tab.page.locator("table[data-test=keys] tr", has_text="gold")

    row.get_by_text("Change").click()
    tab.confirm(weight="3")

    row.get_by_text("weight 3").wait_for()
    tab.find("clear-override").click()
    tab.confirm()
    assert not site.client.limits().overrides


def test_an_override_of_an_unknown_name_says_that_it_matches_nothing(tab, site):
    tab.open("/limits", "limits")
    tab.find("set-override").click()
    tab.page.locator("dialog [name=target]").select_option("type")
    tab.confirm(name="send_emial", concurrency="2")

    tab.find("toast").get_by_text("matches nothing yet").wait_for()
    tab.find("unused").wait_for()
    site.client.clear_limit(task_type="send_emial")
