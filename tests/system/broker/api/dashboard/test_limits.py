"""The Limits page shows the busiest keys and edits overrides."""

from tests.system.broker.api.dashboard.site import eventually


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
    eventually(lambda: not site.client.limits().overrides, "the override is still set")
