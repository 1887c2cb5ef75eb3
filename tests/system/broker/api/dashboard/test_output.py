"""Emitted values, published values and progress on the task's page."""

from contextlib import contextmanager
from itertools import count

import msgpack
from playwright.sync_api import expect

from tests.support.samples import publish
from tq import Cause, Client
from tq import messages as m
from tq.model import ids

MARKUP = "<img src=x onerror=alert(1)>"


@contextmanager
def running_task(site, queue):
    """Yield a worker's connection and the task that it holds."""
    site.client.submit_task("answer", queue=queue, retry=[0.01])
    with Client(site.address) as worker:
        worker.call(m.Register(ids.new_id(), "by-hand", (queue,), ("answer",), 0))
        yield worker, claim(worker)
        worker.call(m.Deregister())


def claim(worker):
    return worker.call(m.Claim(1, 30_000)).tasks[0]


def emit(worker, task, offset, *values):
    worker.call(m.Emit(task.task_id, task.token, offset, tuple(map(msgpack.packb, values))))


def test_the_page_follows_values_progress_and_a_retry(tab, site):
    with running_task(site, "followed") as (worker, task):
        emit(worker, task, 0, "Hel", "lo ")
        tab.open(f"/tasks/{ids.to_text(task.task_id)}", "task")
        output = tab.find("output")
        expect(output).to_have_text("Hello ")

        emit(worker, task, 2, MARKUP, {"page": 1})
        worker.call(m.Heartbeat(progress=((task.task_id, 400, MARKUP),)))
        expect(output).to_have_text(f'Hello {MARKUP}{{"page":1}}')
        expect(tab.page.get_by_role("progressbar")).to_have_attribute("value", "0.4")
        assert tab.page.locator("main img").count() == 0

        worker.call(m.Settle((m.SettleItem(task.task_id, task.token, Cause.ERROR, error="KeyError"),)))
        emit(worker, claim(worker), 0, "Again")
        expect(output).to_contain_text("Attempt 2 starts againAgain", timeout=30_000)


def test_a_long_stream_shows_its_end(tab, site):
    with running_task(site, "long") as (worker, task):
        numbers = count(1)
        for offset in range(0, 5_000, 1_000):
            emit(worker, task, offset, *(f"{next(numbers)}\n" for _ in range(1_000)))
        tab.open(f"/tasks/{ids.to_text(task.task_id)}", "task")

        expect(tab.find("output").locator("[data-item]").last).to_have_text("5000", timeout=30_000)
        expect(tab.page.locator(".output p")).to_contain_text("Earlier items (3,000)")


def test_published_values_are_shown_as_text_and_follow_changes(tab, site):
    with running_task(site, "published") as (worker, task):
        worker.call(publish(*task[:2], msgpack.packb(MARKUP * 100), MARKUP))
        tab.open(f"/tasks/{ids.to_text(task.task_id)}", "task")
        section = tab.page.locator("[aria-labelledby=published-title]")
        expect(section).to_contain_text(MARKUP * 2)

        worker.call(publish(*task[:2], msgpack.packb("review"), number=2))
        expect(section).to_contain_text('"review"', timeout=30_000)
        assert tab.page.locator("main img").count() == 0
