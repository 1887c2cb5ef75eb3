"""When a block of the event loop is reported to the tasks that waited behind it."""

import asyncio
import threading

import pytest

from tq.app.running import RUNNING, RunningTask
from tq.clock import SystemClock
from tq.messages import Delivery
from tq.worker.diagnostics.blocked_loop import BlockWatch
from tq.worker.results import traceback_frames


def make_context(number):
    delivery = Delivery(bytes([number]) * 16, 1, "jobs.resize", b"", 1, 1_000, "default", 150, 0, 3)
    return RunningTask(delivery, None, SystemClock(), 0)


VICTIM, BLOCKER = make_context(1), make_context(2)


async def block(samples_ms):
    """The loop cannot answer a probe while this samples it."""
    RUNNING.set(BLOCKER)
    watch = BlockWatch(asyncio.get_running_loop(), threading.current_thread())
    for now_ms in samples_ms:
        watch.sample(now_ms)
    return watch


@pytest.mark.parametrize(
    ("blocked_ms", "age_ms", "has_ended", "expected"),
    [
        (1_500, 2_000, True, "1.5 s"),
        (1_500, 60_000, True, ""),
        (1_500, 60_000, False, "1.5 s"),
        (500, 60_000, False, ""),
        (200, 200, False, ""),
    ],
)
async def test_a_block_is_reported_if_it_matters(blocked_ms, age_ms, has_ended, expected):
    watch = await asyncio.create_task(block(range(0, blocked_ms + 1, 100)))
    now_ms = blocked_ms + 100 * has_ended
    if has_ended:
        await asyncio.sleep(0)
        watch.sample(now_ms)

    text = watch.annotate("", VICTIM, now_ms - age_ms)

    note = f"Its event loop was blocked for {expected} by task {BLOCKER.task_id} (jobs.resize):"
    assert text.partition("\n")[0] == (expected and note)
    assert traceback_frames(text).partition("\n")[0] == (expected and note)
    assert watch.annotate("own", VICTIM, now_ms - age_ms).endswith("own") == (has_ended or not expected)
    assert watch.annotate("", BLOCKER, 0) == watch.annotate("", VICTIM, now_ms) == ""


async def test_a_stall_of_the_whole_process_is_not_blamed_on_a_task():
    watch = await asyncio.create_task(block([0, 5_000]))
    assert watch.annotate("", VICTIM, 0) == ""
