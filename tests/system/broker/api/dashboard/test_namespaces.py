"""The dashboard shows one namespace at a time, and says which."""

from tests.system.broker.api.dashboard.site import Tab, serving
from tq import Client


def test_selector_switches_namespaces_and_nothing_carries_over(browser, tmp_path):
    with serving(tmp_path) as site:
        tab = Tab(browser, site.origin)
        in_default = site.client.submit_task("default-type")
        tab.open("/tasks", "tasks")
        tab.wait_for("() => document.body.dataset.live === 'live'")
        assert tab.find("namespace").is_hidden()

        site.call("POST", "/namespaces", {"name": "staging"})
        with Client(f"tq://{site.address}/staging") as staging:
            in_staging = staging.submit_task("staging-type")
            tab.open("/tasks?task_type=default-type", "tasks")
            assert tab.rows("tasks") == [in_default]
            tab.find("namespace-selector").select_option("staging")
            tab.page.wait_for_url(f"{site.origin}/ns/staging/tasks")
            tab.shown("tasks")
            assert tab.rows("tasks") == [in_staging]
            assert tab.find("namespace-selector").input_value() == "staging"
            assert tab.page.title() == "Tasks · staging · tq"

            tab.row("tasks", in_staging).locator("a").first.click()
            tab.page.wait_for_url(f"{site.origin}/ns/staging/tasks/{in_staging}")
            tab.find("cancel").click()
            assert tab.find("dialog-namespace").inner_text() == "In the namespace staging"
            tab.confirm()
            assert staging.get_task(in_staging).status == "cancelled"
            assert site.status(in_default) == "pending"

        tab.page.get_by_role("link", name="Workers").click()
        tab.page.get_by_text("--broker-addr tq://HOST:PORT/staging").wait_for()

        tab.may_fail = True
        site.call("DELETE", "/namespaces/staging?confirm=staging")
        tab.shown("unreachable")
        assert "'staging' does not exist" in tab.open("/ns/staging", "unreachable").inner_text()
        tab.page.get_by_role("link", name="Open the overview").click()
        tab.shown("overview")
        tab.check()
        tab.close()
