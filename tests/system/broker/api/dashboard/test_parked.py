"""The page of parked tasks, and the replay of a waiting task."""

from playwright.sync_api import expect

from tests.support.parking import exhaust, park, suspend
from tests.support.waiting import DEADLINE_S, wait_until
from tq.messages.workflows import SIGNAL


def test_the_overview_leads_to_the_causes_and_to_a_traceback(tab, site):
    reasons = ["step 'receipt 1' was not saved", "step 'receipt 22' was not saved", "<b>quote</b> (a)"]
    *_, last = park(site.address, "checkout", reasons)
    tab.open("/", "overview")

    tab.find("health").get_by_role("link", name="3 parked tasks").click()

    tab.shown("parked")
    first, second = tab.find("causes").locator("tbody tr").all()
    assert first.inner_text().split()[:4] == ["2", "step", "'receipt", "22'"]
    assert "<b>quote</b> (a)" in second.inner_text() and "release v2" in second.inner_text()
    second.locator(f'a[href$="{last}"]').click()
    main = tab.shown("task")
    assert main.locator(".page-head .badge").inner_text().startswith("parked (")
    expect(main).to_contain_text("shop.py", timeout=DEADLINE_S * 1000)


def test_a_task_that_waits_for_a_signal_is_replayed(tab, site):
    task = suspend(site.address, "approve", SIGNAL)
    tab.open(f"/tasks/{task}", "task")

    tab.find("replay").click()
    tab.confirm()

    assert site.status(task) == "pending"


def test_tasks_that_wait_for_a_retry_are_retried_or_cancelled(tab, site):
    retried, cancelled, rest = exhaust(site.address, "refundable", 3)
    tab.open("/workers", "workers")
    tab.find("releases-parked").locator('a[href$="/parked"]').wait_for()
    tab.open(f"/tasks/{retried}", "task")
    assert f"tq-admin retry {retried}" in tab.find("why").inner_text()
    assert "Parked" in tab.find("timeline").inner_text()
    tab.find("retry").click()
    tab.confirm()
    tab.find("timeline").get_by_text("Retried manually").wait_for()
    assert "Parked" in tab.find("timeline").inner_text()
    tab.open(f"/tasks/{cancelled}", "task")
    tab.find("cancel").click()
    tab.page.get_by_label("Compensations").select_option("skip")
    tab.confirm()
    expect(tab.find("why")).to_contain_text("without compensation", timeout=DEADLINE_S * 1000)
    tab.open("/parked", "parked")
    assert "a retry" in tab.find("causes").inner_text()

    tab.find("retry-parked").click()
    tab.confirm()

    wait_until(lambda: site.status(rest) == "pending")
    assert site.status(retried) == "pending"
