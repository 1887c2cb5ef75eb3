"""A worker starts no task that it holds under a closed key, in any executor."""

from dataclasses import replace

import pytest

from tests.integration.worker.harness import prefetch, running_worker
from tests.support.waiting import async_wait_until
from tq import App, Snooze
from tq.app.values.serialization import pack_arguments
from tq.clock import ManualClock
from tq.messages import Prefetch, Recall
from tq.model.task import Cause
from tq.worker.runtime import WorkerOptions

app = App()


def call(path):
    with open(path, "a") as file:
        file.write("call ")
    raise Snooze("20s", pause="llm")


async def call_async(path):
    call(path)


app.task(name="process", kind="process")(call)
app.task(name="thread", kind="thread")(call)
app.task(name="async")(call_async)


@app.task(name="quick", kind="process")
def quick():
    """Makes the worker queue the next tasks in its child."""


def options(kind="auto"):
    return WorkerOptions(concurrency=1, app_path=f"{__name__}:app", kind=kind)


def returned(it):
    return [key for each in it.broker.of_type(Prefetch) for key in each.returned]


@pytest.mark.parametrize("kind", ["async", "thread", "process"])
async def test_prefetched_tasks_go_back_after_a_pause(tmp_path, kind):
    log = tmp_path / "log"
    async with running_worker(app, options(), clock=ManualClock()) as it:
        before = [("quick",)] if kind == "process" else []
        *_, first, second, third = prefetch(it, *before, *[(kind, str(log))] * 3)

        assert (await it.broker.settlement(first))[2:7] == (Cause.SNOOZED, b"", "", 20_000, "llm")
        await it.broker.until(lambda: returned(it) == [second, third])
        assert log.read_text() == "call "
        (later,) = prefetch(it, (kind, str(log)))
        assert (await it.broker.settlement(later)).cause == Cause.SNOOZED


async def test_task_that_arrives_before_the_pause_is_acknowledged_waits_for_it(tmp_path):
    log = tmp_path / "log"
    async with running_worker(app, replace(options("thread"), concurrency=3), clock=ManualClock()) as it:
        it.broker.settle_gate.clear()
        arguments = pack_arguments((str(log),), {}, of="thread")
        it.broker.submit("thread", arguments)
        await it.broker.until(lambda: bool(it.broker.settle_frames))
        covered, other = it.broker.submit("thread", arguments), it.broker.submit("thread", arguments)
        await async_wait_until(lambda: len(it.session.held_leases()) == 3)
        it.session.on_recall(Recall((covered,)))
        it.broker.settle_gate.set()

        await it.broker.settlement(other)
        assert (returned(it), log.read_text()) == ([covered], "call call ")


async def test_recall_returns_only_the_tasks_that_have_not_started(tmp_path):
    async with running_worker(app, options("thread"), clock=ManualClock()) as it:
        it.broker.settle_gate.clear()
        running, waiting, _ = prefetch(it, *[("thread", str(tmp_path / "log"))] * 3)
        it.session.on_recall(Recall((running, waiting)))

        await it.broker.until(lambda: returned(it) == [waiting])
