"""The search and timings pages, and arguments in lists."""

from lab.servers import PostgresServer, RedisServer
from tests.system.broker.api.dashboard.site import Tab, serving
from tq import Task

MARKUP = "<img src=x onerror=window.hacked=1>"


def test_the_search_box_finds_an_argument_and_shows_it_as_text(tab, site):
    task_id = site.client.submit_task(
        "shop.send_receipt", f"order 4017 {MARKUP}".encode(), metadata={"tenant": "acme"}
    )
    site.client.submit_task("shop.send_receipt", b"order 1")
    tab.open("/", "overview")

    tab.page.locator("#search [name=q]").fill(MARKUP)
    tab.page.keyboard.press("Enter")

    tab.find("progress").get_by_text("complete").wait_for()
    assert tab.rows("found") == [task_id]
    assert MARKUP in tab.row("found", task_id).inner_text()

    tab.open("/search?metadata=tenant%3Dacme&task_type=RECEIPT", "search")
    tab.row("found", task_id).wait_for()
    tab.page.locator("input[name=until]").fill("2001-01-01T08:00")
    tab.page.get_by_text("No task matches").wait_for()
    tab.page.reload()
    assert tab.page.locator("input[name=until]").input_value() == "2001-01-01T08:00"


def test_a_search_pauses_and_continues(tab, site):
    ids = site.client.submit_tasks([Task("many.parts", b"") for _ in range(60)])

    tab.open("/tasks?task_type=many.p", "tasks")
    tab.page.get_by_text("Search for part of a type").click()
    tab.find("progress").get_by_text("paused").wait_for()
    assert len(tab.rows("found")) == 50

    tab.find("continue").click()
    tab.find("progress").get_by_text("complete").wait_for()
    assert tab.rows("found") == list(ids)[::-1]


def test_a_failure_shows_its_arguments_location_and_error_rate(tab, site):
    task_id = site.client.submit_task("fail", b"out of paper", max_retries=0)
    site.wait_for_status("dead_letter", task_id)
    (group,) = site.call("GET", "/dead-letters")["groups"]

    tab.open("/tasks?task_type=fail", "tasks")
    assert tab.row("tasks", task_id).locator(".arguments").inner_text() == "out of paper"
    tab.open("/dlq", "dlq")
    assert tab.row("groups", group["fingerprint"]).locator(".location").inner_text() == group["location"]
    tab.open("/timings", "timings")
    assert "100.0%" in tab.row("timings", "fail").inner_text()


def test_the_stackduck_backend_lists_arguments_and_explains_what_it_lacks(browser, tmp_path):
    with RedisServer() as redis, PostgresServer(fsync=False) as postgres:
        config = f"backend:\n  redis_url: {redis.url}\n  database_url: {postgres.url}\n"
        with serving(tmp_path, config=config) as site:
            task_id = site.client.submit_task("mail", b'{"order": 4017}', queue="stackduck")
            tab = Tab(browser, site.origin)
            tab.may_fail = True
            for name, path in (("timings", "/timings"), ("dlq", "/dlq"), ("search", "/search?text=mail")):
                tab.open(path, name)
                assert "This broker" in tab.find("notice-unsupported").inner_text()

            tab.page.get_by_text("List the tasks of type mail").click()
            assert tab.row("tasks", task_id).locator(".arguments").inner_text() == '{"order": 4017}'
            tab.check()
            tab.close()
