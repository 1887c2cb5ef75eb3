"""`Task completed`: its fields, its limit, and the count of the lines left out."""

import pytest

from tests.integration.worker.harness import worker_of_broker
from tests.support.logged import logged
from tests.support.waiting import async_wait_until
from tq import App
from tq.messages import Delivery
from tq.telemetry.logs import KINDS_MAX, get_logger
from tq.testing.memory_broker import MemoryBroker
from tq.worker.diagnostics.completion_log import CompletionLog

DELIVERY = Delivery(bytes(16), 1, "add", "default", b"", 1, 1_000, 0, 0, 0, {})


@pytest.fixture
def served():
    with MemoryBroker() as broker:
        app = App(broker.address)
        yield app, broker.address
        app.close()


async def run_all(app, address, count, **options):
    with logged("info") as log:
        async with worker_of_broker(app, address, **options) as worker:
            await async_wait_until(lambda: worker.counts.settled >= count)
    return log


async def test_each_completed_task_and_item_gets_one_line_and_a_failed_one_none(served):
    app, address = served

    @app.task(name="on_loop")
    async def on_loop():
        pass

    in_thread = app.task(name="in_thread")(lambda: None)
    items = app.batch(name="items", size=3, wait="1h", max_retries=0)(lambda _: [1, 2, ValueError()])
    *completed, _ = on_loop.send(), in_thread.send(), *items.send_many([(1,), (2,), (3,)])

    lines = (await run_all(app, address, 5)).lines("task_completed")

    assert sorted(line["task_id"] for line in lines) == sorted(handle.id for handle in completed)
    assert {(line["level"], line["message"], type(line["duration_ms"])) for line in lines} == {
        ("info", "Task completed", int)
    }


@pytest.mark.parametrize("is_log_throttled", [True, False])
async def test_every_task_is_logged_or_counted_by_the_time_the_worker_exits(served, is_log_throttled):
    app, address = served
    app.batch(name="items", size=300, wait="1h")(lambda _: None).send_many([(0,)] * 300)

    log = await run_all(app, address, 300, is_log_throttled=is_log_throttled)

    counts = len(log.lines("task_completed")), [line["count"] for line in log.lines("lines_withheld")]
    assert counts == ((100, [200]) if is_log_throttled else (300, []))


def test_each_window_has_its_own_lines_and_a_bounded_summary():
    with logged("info") as log:
        completions = CompletionLog(get_logger("worker"), 0, lines_max=2)
        for number in range(KINDS_MAX + 5):
            completions.add(DELIVERY._replace(task_type=f"type{number}"), 1)
            completions.tick(999)
        completions.tick(1_000)
        completions.add(DELIVERY, 1)

    first, second, summary, third = log.lines()
    assert [line["task_type"] for line in (first, second, third)] == ["type0", "type1", "add"]
    assert (summary["level"], summary["count"], summary["kinds"]["other"]) == ("info", KINDS_MAX + 3, 3)


@pytest.mark.parametrize(("level", "lines_max"), [("warning", 1), ("info", 0)])
def test_no_summary_appears_when_the_lines_are_off(level, lines_max):
    with logged(level) as log:
        completions = CompletionLog(get_logger("worker"), 0, lines_max)
        completions.add(DELIVERY, 1)
        completions.add(DELIVERY, 1)
        completions.flush(1_000)
    assert log.text == ""
