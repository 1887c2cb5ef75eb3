"""The process executor: tasks queued in busy children, and replacing children."""

import asyncio
import ctypes
import os
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgpack
import pytest

from lab.processes import wait_until
from tests.integration.worker import victim
from tests.integration.worker.harness import prefetch, running_worker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App
from tq.clock import ManualClock
from tq.messages import Abort, Prefetch
from tq.model.limits import PREFETCH_WAIT_MS_MAX
from tq.model.task import Cause
from tq.worker.executors import child_process, processes, recycling
from tq.worker.executors.recycling import ChildLimits
from tq.worker.runtime import WorkerOptions

OPTIONS = WorkerOptions(concurrency=1, app_path=f"{__name__}:app")
LEAKED = []


def append(path):
    with open(path, "a") as file:
        file.write("ran")


def hold_gil():
    ctypes.PyDLL(None).sleep(3600)


def leak(kind):
    LEAKED.append(
        b"x" * (recycling.RSS_GROWTH_BYTES_MAX + 2**22)
        if kind == "memory"
        else [os.dup(0) for _ in range(101)]
    )
    return os.getpid()


app = App()
for function in (append, hold_gil, leak, victim.pid, victim.exit_with, victim.exit_on_request):
    app.task(name=function.__name__, kind="process")(function)


async def causes(it, keys):
    return [(await it.broker.settlement(key)).cause for key in keys]


async def pid_of(it, *call):
    (key,) = prefetch(it, call or ("pid",))
    return msgpack.unpackb((await it.broker.settlement(key)).result)


@pytest.fixture
def tasks_stay_queued(monkeypatch):
    """With this and a manual clock, a task queued in a child is not recalled for having waited."""
    monkeypatch.setattr(processes, "STALL_S", 3600)


async def test_a_child_runs_its_queue_without_the_worker(tmp_path, tasks_stay_queued):
    async with running_worker(app, OPTIONS, clock=ManualClock()) as it:
        keys = prefetch(it, ("pid",), ("exit_on_request", str(tmp_path)), ("append", str(tmp_path / "log")))
        await it.broker.settlement(keys[0])
        assert it.worker.counts.running == 1
        (tmp_path / "end").touch()
        wait_until((tmp_path / "log").exists, DEADLINE_S, what=lambda: "it did not run")  # blocks the worker
        assert await causes(it, keys) == [Cause.DONE] * 3


async def test_only_the_running_task_is_blamed_for_a_crash(tmp_path, tasks_stay_queued):
    async with running_worker(app, OPTIONS, clock=ManualClock()) as it:
        logs = [tmp_path / name for name in "abc"]
        keys = prefetch(it, ("pid",), ("exit_with", 3), *(("append", str(log)) for log in logs))
        assert await causes(it, keys) == [Cause.DONE, Cause.CRASH, *[Cause.DONE] * 3]
        assert [log.read_text() for log in logs] == ["ran"] * 3


async def test_tasks_do_not_wait_behind_one_that_holds_the_gil(tmp_path):
    async with running_worker(app, replace(OPTIONS, concurrency=2), clock=ManualClock()) as it:
        logs = [tmp_path / str(number) for number in range(40)]
        keys = prefetch(it, ("pid",), ("pid",), ("hold_gil",), *(("append", str(log)) for log in logs))
        assert await causes(it, keys[3:]) == [Cause.DONE] * 40
        assert [log.read_text() for log in logs] == ["ran"] * 40


async def test_a_queued_task_that_is_cancelled_or_returned_never_starts(tmp_path, tasks_stay_queued):
    clock, log = ManualClock(), tmp_path / "log"
    async with running_worker(app, OPTIONS, clock=clock) as it:
        first, running, cancelled, overdue = prefetch(
            it, ("pid",), ("exit_on_request", str(tmp_path)), ("append", str(log)), ("append", str(log))
        )
        pid = msgpack.unpackb((await it.broker.settlement(first)).result)
        it.session.on_abort(Abort(((*cancelled, "by request"),)))
        clock.advance(PREFETCH_WAIT_MS_MAX + 1)
        await it.broker.until(lambda: any(overdue in each.returned for each in it.broker.of_type(Prefetch)))
        (tmp_path / "end").touch()
        assert await causes(it, (running, cancelled)) == [Cause.DONE, Cause.CANCELLED]
        assert await pid_of(it) == pid
        assert not log.exists()


async def test_time_queued_in_a_child_does_not_count_toward_the_timeout(tmp_path, tasks_stay_queued):
    clock = ManualClock()
    async with running_worker(app, OPTIONS, clock=clock) as it:
        first, _ = prefetch(it, ("pid",), ("exit_on_request", str(tmp_path)))
        (queued,) = prefetch(it, ("hold_gil",), timeout_ms=50)
        await it.broker.settlement(first)
        clock.advance(60)
        (tmp_path / "end").touch()
        # The sweep that reports it as started also checks its deadline.
        await it.broker.until(lambda: any(queued in each.started for each in it.broker.of_type(Prefetch)))
        it.session.on_abort(Abort(((*queued, "by request"),)))
        assert await causes(it, [queued]) == [Cause.CANCELLED]


async def test_cancelling_a_finished_task_does_not_kill_the_next(tmp_path, tasks_stay_queued):
    log = tmp_path / "log"
    async with running_worker(app, OPTIONS, clock=ManualClock()) as it:
        keys = prefetch(it, ("pid",), ("exit_on_request", str(tmp_path)), ("append", str(log)))
        pid = msgpack.unpackb((await it.broker.settlement(keys[0])).result)
        (tmp_path / "end").touch()
        wait_until(log.exists, DEADLINE_S, what=lambda: "it did not run")  # blocks the worker
        it.session.on_abort(Abort(((*keys[1], "by request"),)))
        assert await causes(it, keys[1:]) == [Cause.CANCELLED, Cause.DONE]
        assert await pid_of(it) == pid


async def test_a_worn_child_works_until_its_replacement_is_ready(tmp_path, monkeypatch):
    monkeypatch.setattr(recycling, "TASKS_PER_CHILD", 3)
    monkeypatch.setattr(recycling, "AGE_S_MIN", 0)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)
    module, gate, source = tmp_path / "gated.py", tmp_path / "gate", f"from {__name__} import app\n"
    module.write_text(source)
    os.mkfifo(gate)

    async with running_worker(app, replace(OPTIONS, app_path="gated:app"), clock=ManualClock()) as it:
        module.write_text(f"open({str(gate)!r}).read()\n{source}")
        (old,) = {await pid_of(it) for _ in range(10)}
        await asyncio.to_thread(gate.write_text, "")
        await async_wait_until(lambda: not Path(f"/proc/{old}").exists())
        assert await pid_of(it) != old


async def test_a_child_that_loads_slowly_is_reported_and_awaited(tmp_path, monkeypatch):
    monkeypatch.setattr(child_process, "SLOW_START_S", 0.01)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slow.py").write_text(f"open('gate').read()\nfrom {__name__} import app\n")
    os.mkfifo(tmp_path / "gate")
    warnings = []
    monkeypatch.setattr(
        child_process, "log", SimpleNamespace(warning=lambda *line, **_: warnings.append(line))
    )

    async def open_gate():
        await async_wait_until(lambda: len(warnings) >= 2)
        await asyncio.to_thread((tmp_path / "gate").write_text, "")

    opening = asyncio.create_task(open_gate())
    async with running_worker(app, replace(OPTIONS, app_path="slow:app"), clock=ManualClock()) as it:
        assert await pid_of(it) != os.getpid()
    await opening
    assert warnings[0][0] == "child_stuck" and "still loading slow:app" in warnings[0][1]


@pytest.mark.parametrize(
    ("limits", "tasks_per_child"), [(ChildLimits(tasks=3), [3, 2]), (ChildLimits(rss_bytes=1), [1, 1])]
)
async def test_an_applications_limits_hold_for_queued_tasks_too(limits, tasks_per_child):
    async with running_worker(app, replace(OPTIONS, child_limits=limits), clock=ManualClock()) as it:
        keys = prefetch(it, *[("pid",)] * sum(tasks_per_child))
        pids = [msgpack.unpackb((await it.broker.settlement(key)).result) for key in keys]

    assert list(Counter(pids).values()) == tasks_per_child


@pytest.mark.parametrize("kind", ["memory", "descriptors"])
async def test_a_leaking_child_stops_at_the_second_check(kind, monkeypatch):
    monkeypatch.setattr(recycling, "CHECK_EVERY_TASKS", 2)

    async with running_worker(app, OPTIONS, clock=ManualClock()) as it:
        pids = [await pid_of(it), await pid_of(it, "leak", kind), *[await pid_of(it) for _ in range(3)]]
        assert pids[0] == pids[1] != pids[4]
