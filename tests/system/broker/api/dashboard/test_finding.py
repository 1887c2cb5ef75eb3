"""An operator finds a task, a problem or the way back."""

import uuid

import pytest
from playwright.sync_api import expect

from tests.system.broker.api.dashboard.site import Tab, working
from tq import Task

TABLES_FIT = (
    "() => [...document.querySelectorAll('.table')].every((one) => one.scrollWidth <= one.clientWidth)"
)
END_IS_SHOWN = """(element) => {
    window.scrollBy(0, element.getBoundingClientRect().top - innerHeight / 2);
    const range = document.createRange();
    range.setStart(element.lastChild, element.lastChild.length - 1);
    range.setEnd(element.lastChild, element.lastChild.length);
    const { x, y, width, height } = range.getBoundingClientRect();
    return element.closest('a, button').contains(document.elementFromPoint(x + width / 2, y + height / 2));
}"""
PHONE = {"width": 390, "height": 700}


@pytest.mark.parametrize("text", ["01234567", "20270104-1234", str(uuid.UUID(int=7))])
def test_a_text_that_is_no_tasks_id_is_searched_for(tab, site, text):
    task_id = site.client.submit_task("unserved", f"order {text}".encode())
    tab.may_fail = True
    tab.open("/", "overview")

    tab.page.locator("#search [name=q]").fill(text)
    tab.page.keyboard.press("Enter")

    tab.row("found", task_id).wait_for()


def test_a_queue_whose_only_worker_drains_is_a_problem(tab, site):
    with working(site, "last", "--queues", "pool"):
        site.wait_for_status("in_progress", site.client.submit_task("sleep", b"600", queue="pool"))
        (worker,) = [one for one in site.call("GET", "/workers")["workers"] if one["worker_id"] == "last"]
        site.call("POST", f"/workers/{worker['session_id']}/drain", {})

        tab.open("/", "overview")

        tab.find("health").get_by_text("Every worker of queue pool is draining").wait_for()
        text = tab.find("health").inner_text()
        assert text.startswith("Serving, with problems") and "(1 draining)" in text


def test_pausing_the_queue_of_workflows_is_refused_with_a_remedy(tab, site):
    site.call("POST", "/workflows", {"chain": [{"task": {"task_type": "unserved"}}] * 2})
    tab.may_fail = True
    tab.open("/queues", "queues")

    tab.row("queues", "tq.workflows").locator("[data-test=pause]").click()
    tab.find("confirm").click()

    tab.find("problem").get_by_text("pause the queues of their tasks").wait_for()


def test_back_from_a_task_returns_to_the_same_page_of_the_list(tab, site):
    ids = site.client.submit_tasks([Task("unserved", queue="paged") for _ in range(60)])
    tab.open("/tasks?queue=paged", "tasks")
    tab.find("next").click()
    tab.row("tasks", ids[0]).locator("a.id").click()
    tab.shown("task")

    tab.page.go_back()

    tab.row("tasks", ids[0]).wait_for()
    tab.find("previous").click()
    tab.row("tasks", ids[-1]).wait_for()


def test_back_during_a_slow_request_does_not_show_the_page_that_was_left(tab, site):
    first, second = (site.client.submit_task("unserved", queue=queue) for queue in ("first", "second"))
    tab.open("/tasks?queue=first", "tasks")
    tab.page.locator("input[name=queue]").fill("second")
    tab.page.keyboard.press("Enter")
    tab.row("tasks", second).wait_for()
    held = []
    tab.page.route("**/api/v1/tasks?*", lambda route: held.append(route))

    tab.page.go_back()

    tab.row("tasks", second).wait_for(state="detached")
    tab.page.unroute("**/api/v1/tasks?*")
    tab.row("tasks", first).wait_for()


def test_a_group_that_is_low_on_the_page_opens_in_view(tab, site):
    texts = [f"cause {letter}{letter}".encode() for letter in "ghijklmnopqrstuvwxyz"]
    for number, text in enumerate(texts):
        site.client.submit_task("fail", text, max_retries=0, queue=f"low{number}")
    queues = ",".join(f"low{number}" for number in range(len(texts)))
    with working(site, "low", "--queues", queues):
        tab.page.set_viewport_size({"width": 1280, "height": 400})
        tab.open("/dlq", "dlq")
        tab.find("match-count").get_by_text("20 groups").wait_for()

    tab.find("groups").locator("a.error").last.click()

    expect(tab.find("group").locator("h2")).to_be_in_viewport()


@pytest.mark.parametrize("viewport", [{"width": 1280, "height": 800}, PHONE], ids=["laptop", "phone"])
def test_the_columns_that_an_operator_needs_are_in_view(browser, site, viewport):
    task_id = site.client.submit_task("shop.send_receipt", b"order 4017", queue="narrow", delay="1h")
    tab = Tab(browser, site.origin, viewport=viewport)

    tab.open("/tasks?queue=narrow", "tasks")
    expect(tab.row("tasks", task_id).get_by_text("order 4017")).to_be_visible()
    assert tab.page.evaluate(TABLES_FIT)
    tab.open("/queues", "queues")
    expect(tab.row("queues", "narrow").locator("[data-unit=scheduled]")).to_be_visible()
    assert tab.page.evaluate(TABLES_FIT)
    tab.check()
    tab.close()


@pytest.mark.parametrize("viewport", [{"width": 1280, "height": 800}, PHONE], ids=["laptop", "phone"])
def test_schedules_and_failures_show_their_last_columns_and_the_end_of_a_workers_id(browser, site, viewport):
    name = f"billing-worker-7d9c6b5f48-eu-central-1-x{viewport['width']}"
    site.client.schedules.set(
        "billing.reports.send_the_monthly_statements",
        Task("billing.reports.send_statements"),
        cron="0 9 1 1 *",
    )
    tab = Tab(browser, site.origin, viewport=viewport)
    with working(site, name, "--queues", "wide"):
        site.wait_for_status(
            "dead_letter", site.client.submit_task("fail", b"x", queue="wide", max_retries=0)
        )

        for path, table, text in (
            ("/schedules", "schedules", "Run now"),
            ("/workers", "workers", name[-5:]),
            ("/", "failures", name[-5:]),
        ):
            tab.open(path)
            assert tab.find(table).get_by_text(text).first.evaluate(END_IS_SHOWN), path
            assert table == "workers" or tab.page.evaluate(TABLES_FIT), path  # its other columns may scroll
    tab.check()
    tab.close()
