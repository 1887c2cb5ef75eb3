"""The timeline of the task page and of `tq-admin status`, and task types in narrow tables."""

import pytest
from playwright.sync_api import expect

from lab.processes import start_worker
from tests.support.admin import Admin
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.broker.api.dashboard.site import Tab
from tq import App, Fatal, RetryLater, current

app = App()
PHONE = {"viewport": {"width": 390, "height": 844}}


@app.task(queue="timeline")
def fulfil(order_id, note):
    ctx = current()
    ctx.step("<b>charge</b>", int)
    if ctx.attempt == 1:
        ctx.logger.warning("calling", "calling the vendor")
        raise Fatal("the vendor is down")
    ctx.sleep("cool off", "1s")
    return ctx.wait_for_signal("approved", timeout="3d")


@app.task(queue="timeline", max_retries=200)
def import_rows(steps, failures):
    ctx = current()
    if ctx.attempt <= failures:
        raise RetryLater(f"failure {ctx.attempt}", after="1ms")
    for number in range(steps):
        ctx.step("row", int, number)


@pytest.fixture(scope="module", autouse=True)
def worker(site):
    with start_worker(
        site.directory, site.address, f"{__name__}:app", name="flows", python_path=ROOT
    ) as found:
        found.wait_for_event("ready")
        yield


def send(site, task, *args):
    return site.client.submit_tasks([task.prepare(*args).task])[0]


@pytest.fixture(scope="module")
def waiting(site):
    """A task that ran a step, was dead-lettered, was retried and waits for a signal."""
    task_id = send(site, fulfil, 7, "x")
    site.wait_for_status("dead_letter", task_id)
    site.client.retry_task(task_id)
    wait_until(
        lambda: len(site.client.list_steps(task_id)) == 3 and site.status(task_id) == "scheduled",
        what="it does not wait",
    )
    return task_id


def kinds(tab):
    found = [row.get_attribute("data-event") for row in tab.find("timeline").get_by_role("listitem").all()]
    return [kind for kind in found if kind != "queued"]


def test_runs_steps_waits_and_the_earlier_failure_share_one_axis(tab, site, waiting):
    tab.open(f"/tasks/{waiting}", "task")

    assert kinds(tab) == ["submitted", "run", "step", "ended", "retried", "run", "sleep", "run", "signal"]
    assert "<b>charge</b>" in tab.find("timeline").inner_text()
    assert "the vendor is down" in tab.find("error-text").inner_text() and tab.find("error-text").is_visible()
    assert "times out in" in tab.page.locator("[data-event=signal]").inner_text()
    assert tab.find("payload").locator("pre").inner_text().split() == ["order_id=7", "note='x'"]
    assert len(site.call("GET", f"/tasks/{waiting}")["attempts"]) == 1


def test_status_prints_the_same_events_and_names(site, waiting):
    text = Admin(site.address).run("--format", "table", "status", waiting).out
    table = text[text.index("TIMELINE") :]

    events = ["attempt 1", "step <b>charge", "dead-lettered", "retried", "sleep cool off", "signal approved"]
    assert sorted(events, key=table.index) == events
    assert "order_id=7, note='x'" in text


def test_a_long_history_is_folded_and_unfolds_by_keyboard(tab, site):
    task_id = send(site, import_rows, 120, 20)
    site.wait_for_status("completed", task_id)
    tab.open(f"/tasks/{task_id}", "task")
    rows = tab.find("timeline").get_by_role("listitem")
    shown = rows.count()
    assert shown < 40 and "failure 20" in tab.find("timeline").inner_text()

    tab.find("fold").last.get_by_role("button").press("Enter")
    wait_until(lambda: rows.count() > shown, what="nothing was unfolded")
    expect(tab.page.locator(".events > li:focus")).to_have_count(1, timeout=DEADLINE_S * 1000)


def test_a_short_step_stays_visible_beside_a_long_wait(tab):
    tab.open("/tasks", "tasks")
    step, wait = tab.page.evaluate(
        """async () => {
          const source = document.querySelector('script[type=module]').src;
          const { timeAxis } = await import(new URL('../components/time_axis.js', source));
          const { at } = timeAxis([{ fromMs: 0, toMs: 5, isWork: true }, { fromMs: 5, toMs: 3 * 864e5 }]);
          return [at(5) - at(0), at(3 * 864e5) - at(5)];
        }"""
    )
    assert 2 < step < wait


def test_a_phone_shows_function_names_and_needs_no_sideways_scrolling(browser, site, waiting):
    tab = Tab(browser, site.origin, **PHONE)
    tab.open(f"/tasks/{waiting}", "task")
    assert tab.page.evaluate("() => document.documentElement.scrollWidth") == 390

    tab.open("/tasks?queue=timeline", "tasks")
    link = tab.row("tasks", waiting).get_by_role("link", name="fulfil")
    assert link.evaluate("(link) => link.scrollWidth <= link.clientWidth && link.clientWidth < 100")
    tab.check()
    tab.close()


def test_a_desktop_list_gives_its_room_to_arguments_and_reasons(browser, site, waiting):
    tab = Tab(browser, site.origin, viewport={"width": 1440, "height": 900})
    tab.open("/tasks?queue=timeline", "tasks")
    arguments = tab.row("tasks", waiting).locator(".arguments")

    assert arguments.inner_text() == "order_id=7, note='x'"
    assert arguments.evaluate("(cell) => cell.scrollWidth <= cell.clientWidth")
    assert not tab.page.get_by_role("columnheader", name="Updated").count()
    tab.close()
