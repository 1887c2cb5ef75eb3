"""Run the examples of docs/guide/ that need no worker process. tests/system/e2e runs the others."""

import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest

import tq
from tests.static.sources import ROOT
from tests.support.admin import Admin


def blocks_of(chapter, language="python"):
    return re.findall(rf"(?s)```{language}\n(.*?)```", (ROOT / f"docs/guide/{chapter}.md").read_text())


@pytest.fixture
def load(tq_app, app):
    """Return a function that runs chapters' examples, with the names that they leave to the reader."""

    def load(*chapters, **given):
        names = {"__name__": __name__, "app": app, "tq": tq, "httpx": httpx, "pytest": pytest}
        names |= {"AsyncIterator": AsyncIterator, "UTC": UTC, "datetime": datetime, "timedelta": timedelta}
        names |= given
        for block in (block for chapter in chapters for block in blocks_of(chapter)):
            if not block.startswith(("from ", "# Wrong", "# Right")):
                exec(block.replace("app = tq.App()", ""), names)  # noqa: S102
        return SimpleNamespace(**names)

    return load


@pytest.mark.parametrize("name", re.findall(r"def (test_\w+)", "".join(blocks_of("testing"))))
def test_a_printed_test_passes(tq_app, app, load, name):
    send_report = app.task(name="send_report")(lambda customer: None)
    chapters = ["schedules"] if "feeds" in name else ["tasks", "workflows", "durable-tasks"]

    getattr(load(*chapters, "testing", send_report=send_report, build_report=lambda day: None), name)(tq_app)


@pytest.mark.parametrize(
    ("code", "status", "attempts"), [(200, "completed", 1), (404, "dead_letter", 1), (503, "dead_letter", 4)]
)
def test_an_exception_chooses_the_outcome(tq_app, load, code, status, attempts):
    handle = load("tasks").deliver.send(code)
    tq_app.run_for("10m")

    assert (handle.status(), len(handle.info().attempts)) == (status, attempts)


def test_a_snooze_uses_no_retry(tq_app, load):
    handle = load("tasks").deliver.send(429)

    assert len(tq_app.run_for("5m")) > 4
    assert handle.status() == "scheduled"


def test_a_long_task_saves_its_place_when_its_worker_drains(tq_app, load):
    pages, cursors = [], [0]

    def current():
        return SimpleNamespace(draining=len(pages) == 2 and len(cursors) == 1)

    guide = load(
        "workers",
        load_cursor=lambda index: cursors[-1],
        save_cursor=lambda index, page: cursors.append(page),
        count_pages=lambda index: 4,
        index_page=lambda index, page: pages.append(page),
        tq=SimpleNamespace(current=current, Snooze=tq.Snooze),
    )
    tq_app.finish(guide.reindex.send("books"))

    assert (pages, cursors) == ([0, 1, 2, 3], [0, 2])
    assert tq_app.finish(guide.count_primes.send(10)) == 4


def test_the_daily_report_makes_up_each_missed_day(tq_app, app, load, effects):
    send_report = app.task(name="send_report")(lambda customer: effects(customer))
    load("schedules", send_report=send_report, build_report=lambda day: effects(day))
    today = tq_app.now.date()
    tq_app.advance("2d")
    tq_app.drain()

    assert effects == [42, today, today + timedelta(days=1)]


def test_a_customer_at_the_limit_delays_no_other(tq_app, load):
    guide = load("limits")
    handles = [guide.sync_account.send(customer, 1) for customer in ("acme", "acme", "globex")]
    tq_app.drain()

    assert [each.status() for each in handles] == ["completed", "pending", "completed"]


def test_a_429_pauses_the_other_tasks_and_the_override_applies(tq_app, load):
    request = httpx.Request("POST", "http://vendor.invalid")
    replies = [httpx.Response(429, headers={"retry-after": "20"})]

    def post(url, json):
        return replies.pop() if replies else httpx.Response(200, text="summary", request=request)

    guide = load("limits", httpx=SimpleNamespace(post=post), URL=request.url)
    _, other = guide.summarize.send("first"), guide.summarize.send("second")
    tq_app.run_for("19s")
    assert other.status() == "pending"

    override, clear = blocks_of("limits", "sh")[0].splitlines()
    admin = Admin(tq_app.address)
    admin.run(*override.split()[1:])
    assert "5/s" in admin.run("limits", "list").out
    admin.run(*clear.split()[1:])
    assert tq_app.finish(other) == "summary"


def test_a_group_tolerates_a_failure(tq_app, load):
    guide = load("workflows")
    tq_app.stub(guide.square, lambda number: 1 // (number - 1))

    assert tq_app.finish(guide.flow.send()) == "1 of 3 failed"
