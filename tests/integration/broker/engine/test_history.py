"""A week of history and the releases: what they show, and that they survive in bounded space."""

from contextlib import asynccontextmanager

import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tests.support.waiting import async_wait_until
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.reporting.history.rings import RINGS
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.clock import ManualClock
from tq.messages import (
    Deregister,
    GetSeries,
    GetStats,
    GetTask,
    GetTimings,
    ListFailures,
    ListReleases,
    ListWorkers,
    Register,
    ResumeQueue,
    SearchTasks,
    Settle,
    SettleItem,
)
from tq.model.ids import new_id
from tq.model.task import Cause

HOUR_MS = 3_600_000
DAY, WEEK = 1_440, 10_080


async def start_worker(engine, release="", task_type="echo", capacity=10):
    peer = FakePeer()
    register = Register(new_id(), "w1", ("default",), (task_type,), capacity, (), 3_600_000, release=release)
    await engine.call(register, peer)
    return peer


async def attempt(engine, worker, *causes, task_type="echo", ms=0, error="boom"):
    """Run one task per cause. None is retried."""
    task_ids = await engine.submit(*(spec(task_type, max_retries=0) for _ in causes))
    tasks = await worker.delivered(len(causes))
    engine.clock.advance(ms)
    items = [
        SettleItem(task.task_id, task.token, int(cause), b"", error if cause else "", 1_000 * HOUR_MS)
        for task, cause in zip(tasks, causes, strict=True)
    ]
    await engine.call(Settle(tuple(items)), worker)
    return task_ids


async def run_once(engine, release, *causes, task_type="echo", ms=0):
    worker = await start_worker(engine, release, task_type)
    await attempt(engine, worker, *causes, task_type=task_type, ms=ms)
    await engine.call(Deregister(), worker)


async def save(engine):
    """Return how many log entries the periodic save took."""
    before = state_of(engine).index
    history = engine.backend.default._history
    history.save()
    await async_wait_until(lambda: not history._saves_in_flight)
    return state_of(engine).index - before


def state_of(engine):
    return engine.backend.default._state


async def reports(engine):
    requests = [
        kind(minutes) for kind in (GetSeries, GetTimings, ListReleases) for minutes in (60, DAY, WEEK)
    ]
    return [await engine.call(request) for request in requests]


async def completed_by_type(engine, minutes):
    return {one.task_type: one.completed for one in (await engine.call(GetTimings(minutes))).types}


@asynccontextmanager
async def leader_and_follower():
    """The follower applies the leader's entries."""
    clock = ManualClock()
    async with running_engine(clock=clock) as follower, running_engine(clock=clock) as leader:
        follower.backend.on_leadership_change(False)
        propose = leader.log.propose

        def replicate(data):
            follower.log.propose(data)
            return propose(data)

        leader.log.propose = replicate
        yield leader, follower
        leader.log.propose = propose


# ---------------------------------------------------------------- history


async def test_an_hour_a_day_and_a_week_each_cover_their_own_time():
    async with running_engine() as engine:
        for task_type, hours in (("gone", 48), ("week", 140), ("day", 20), ("hour", 0)):
            await run_once(engine, "", Cause.DONE, Cause.DONE, Cause.ERROR, task_type=task_type, ms=2_000)
            engine.clock.advance(hours * HOUR_MS)

        assert await completed_by_type(engine, 60) == {"hour": 2}
        assert await completed_by_type(engine, DAY) == {"hour": 2, "day": 2}
        assert await completed_by_type(engine, WEEK) == {"hour": 2, "day": 2, "week": 2}
        overall, one = await engine.call(GetSeries(WEEK)), await engine.call(GetSeries(WEEK, "day"))

    assert (len(overall.completed), overall.step_ms) == (56, 3 * HOUR_MS)
    assert (sum(overall.submitted), sum(overall.completed), sum(overall.failed)) == (9, 6, 3)
    assert (sum(one.completed), sum(one.failed), set(one.submitted)) == (2, 1, {-1})
    assert set(one.run_p50_ms) == set(one.run_p99_ms) == {-1, 2_000}
    assert (overall.latency.window_ms, overall.latency.run_p99_ms) == (WEEK * 60_000, 2_000)


async def test_history_and_deploys_survive_a_restart():
    kept = {"store": MemoryStore(), "log": MemoryLog(), "clock": ManualClock()}
    async with running_engine(**kept) as engine:
        await run_once(engine, "v1", Cause.DONE, ms=40)
        engine.clock.advance(5 * HOUR_MS)
        await run_once(engine, "v2", Cause.ERROR, Cause.DONE, ms=900)
        before = await reports(engine)

    async with running_engine(**kept) as engine:
        assert await reports(engine) == before
        assert [one.release for one in (await engine.call(ListFailures(release="v2"))).failures] == ["v2"]
        await run_once(engine, "v2", Cause.DONE)
        assert await completed_by_type(engine, DAY) == {"echo": 3}
        assert [deploy.release for deploy in (await engine.call(GetSeries(DAY))).deploys] == ["v1", "v2"]


async def test_a_new_leader_has_the_saved_and_the_unsaved_history_once():
    async with leader_and_follower() as (leader, follower):
        await run_once(leader, "v1", Cause.DONE, Cause.ERROR, ms=70_000)
        assert await save(leader) == 1
        worker = await start_worker(leader, "v2")
        await attempt(leader, worker, Cause.DONE, ms=70_000)
        before = await reports(leader)
        assert state_of(follower).history == state_of(leader).history != {}

        leader.backend.on_leadership_change(False)
        follower.backend.on_leadership_change(True)
        await save(follower)

        assert await reports(follower) == before
        assert await completed_by_type(follower, WEEK) == {"echo": 2}


async def stop_as_follower(directory, kept):
    async with running_engine(settings=EngineSettings(data_dir=str(directory)), **kept) as engine:
        await run_once(engine, "v1", Cause.DONE, Cause.DONE, ms=40)
        engine.backend.on_leadership_change(False)
    return directory / "history.unsaved"


async def test_a_node_that_cannot_save_keeps_its_counts_for_one_start(tmp_path):
    kept = {"store": MemoryStore(), "log": MemoryLog(), "clock": ManualClock()}
    file = await stop_as_follower(tmp_path, kept)
    async with running_engine(settings=EngineSettings(data_dir=str(tmp_path)), **kept) as engine:
        assert not file.exists()
        await run_once(engine, "v1", Cause.DONE)
    assert not file.exists()

    async with running_engine(**kept) as engine:
        assert (await engine.call(ListReleases())).releases[0][:4] == ("v1", 0, 3, 0)


async def test_entries_that_were_committed_but_not_applied_at_the_stop_are_counted_once(tmp_path):
    log, clock = MemoryLog(), ManualClock()
    kept = {"store": MemoryStore(), "log": log, "clock": clock}
    await stop_as_follower(tmp_path, kept)
    async with running_engine(log=log, clock=clock) as ahead:
        await run_once(ahead, "v1", Cause.DONE)
        ahead.backend.on_leadership_change(False)

    async with running_engine(settings=EngineSettings(data_dir=str(tmp_path)), **kept) as engine:
        assert await completed_by_type(engine, DAY) == {"echo": 3}
        assert engine.backend.measures().runs == {}


@pytest.mark.parametrize("damage", ["empty", "flipped", "of a longer log"])
async def test_unusable_unsaved_counts_are_dropped(tmp_path, damage):
    kept = {"store": MemoryStore(), "log": MemoryLog(), "clock": ManualClock()}
    file = await stop_as_follower(tmp_path, kept)
    if damage == "of a longer log":
        kept = {}
    else:
        file.write_bytes(b"" if damage == "empty" else file.read_bytes().replace(b"echo", b"ecno"))

    async with running_engine(settings=EngineSettings(data_dir=str(tmp_path)), **kept) as engine:
        assert await completed_by_type(engine, DAY) == {}


async def test_an_idle_namespace_saves_nothing_however_far_the_clock_jumps():
    async with running_engine() as engine:
        assert await save(engine) == 0
        await run_once(engine, "v1", Cause.DONE)
        assert await save(engine) == 1
        engine.clock.advance(100_000 * HOUR_MS)
        await engine.call(ResumeQueue("default"))
        assert await save(engine) == 0
        assert set((await engine.call(GetSeries(WEEK))).completed) == {0}


async def test_the_number_of_rows_is_bounded():
    async with running_engine() as engine:
        for step_ms in (60_000, HOUR_MS // 2, 3 * HOUR_MS):
            for _ in range(70):
                await run_once(engine, "v1", Cause.DONE)
                engine.clock.advance(step_ms)
        await save(engine)

        assert len(state_of(engine).history) == sum(ring.steps + 1 for ring in RINGS) + 2 == 169
        assert await save(engine) == 0


class FullDisk:
    is_full = True

    def refuse_new_data(self):
        return "the disk is full" if self.is_full else None


async def test_a_full_disk_postpones_saving():
    disk = FullDisk()
    async with running_engine() as engine:
        await run_once(engine, "v1", Cause.DONE)
        shared = engine.backend.default._shared
        engine.backend.default._shared = shared._replace(disk_space=lambda: disk)
        assert await save(engine) == 0
        assert await completed_by_type(engine, WEEK) == {"echo": 1}
        disk.is_full = False
        assert await save(engine) == 1
        assert await completed_by_type(engine, WEEK) == {"echo": 1}


# ---------------------------------------------------------------- releases


async def test_an_outage_that_fails_most_attempts_does_not_hide_a_broken_release():
    async with running_engine() as engine:
        good, bad = await start_worker(engine, "v1", "a"), await start_worker(engine, "v2", "b")
        await attempt(engine, good, *[Cause.DONE] * 2, *[Cause.ERROR] * 4, task_type="a")
        await attempt(engine, bad, *[Cause.ERROR] * 3, task_type="b")
        found = await engine.call(ListReleases())

    assert [(one.release, one.is_suspect) for one in found.releases] == [("v2", True), ("v1", False)]


async def test_a_broken_release_stands_out_even_under_the_same_worker_id_and_after_it_has_gone():
    async with running_engine() as engine:
        good, bad = await start_worker(engine, "v1", "a"), await start_worker(engine, "<b>v2", "b")
        await attempt(engine, good, *[Cause.DONE] * 9, Cause.ERROR, task_type="a")
        await attempt(engine, good, Cause.SNOOZED, Cause.RELEASED, Cause.CANCELLED, task_type="a")
        failed = await attempt(
            engine, bad, Cause.ERROR, Cause.TIMEOUT, Cause.FATAL, Cause.DONE, task_type="b"
        )
        workers = (await engine.call(ListWorkers())).workers
        await engine.call(Deregister(), bad)
        found = await engine.call(ListReleases())
        failures = (await engine.call(ListFailures(release="<b>v2"))).failures
        task = await engine.call(GetTask(failed[0]))

    assert [(one.release, one.error_rate) for one in workers] == [("v1", 0.1), ("<b>v2", 0.75)]
    assert [one[:5] for one in found.releases] == [("<b>v2", 0, 1, 3, True), ("v1", 1, 9, 1, False)]
    assert {(one.task_id, one.release) for one in failures} == {(each, "<b>v2") for each in failed[:3]}
    assert task.attempts[0].release == "<b>v2"


async def test_a_lost_worker_counts_against_its_release():
    async with running_engine() as engine:
        worker = await start_worker(engine, "v1")
        await engine.submit(spec())
        await worker.delivered(1)
        engine.backend.disconnected(worker)
        engine.clock.advance(60_000)
        engine.backend.default._workers.sweep()
        await engine.call(ResumeQueue("default"))

        assert (await engine.call(ListReleases())).releases[0][:4] == ("v1", 0, 0, 1)


# ---------------------------------------------------------------- the longest-running task and search


async def test_the_longest_running_task_is_the_first_leased_even_after_a_restart():
    kept = {"store": MemoryStore(), "log": MemoryLog(), "clock": ManualClock()}
    async with running_engine(**kept) as engine:
        assert (await engine.call(GetStats())).longest_running is None
        await start_worker(engine)
        _, first = await engine.submit(spec(delay_ms=1_000), spec())
        engine.clock.advance(1_000)
        await engine.backend.catch_up()
        await start_worker(engine, task_type="other")
        await engine.submit(spec("other"))
        engine.clock.advance(500)
        stats = await engine.call(GetStats())
        assert (stats.in_progress_count, stats.longest_running) == (3, (first, "echo", "w1", 1_500))

    async with running_engine(**kept) as engine:
        assert (await engine.call(GetStats())).longest_running.task_id == first


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("ECHO", ("type", "echo", 0)),
        ("acme", ("metadata", "tenant=acme", 0)),
        ("4017", ("arguments", "order 4017", 0)),
        ("reset by", ("error", "OSError: reset by peer", 1)),
        ("strasse", ("error", "…" + "ß" * 29 + " Straße not found", 2)),
    ],
)
async def test_a_search_finds_the_errors_of_earlier_attempts_and_says_where(text, match):
    errors = ("Traceback:\n  OSError: reset by peer\nmore", f"KeyError: {'ß' * 50} Straße not found", "")
    async with running_engine() as engine:
        worker = await start_worker(engine)
        await engine.submit(spec("other", b"nothing"))
        (task_id,) = await engine.submit(spec(payload=b"order 4017", metadata={"tenant": "acme"}))
        for error in errors:
            (task,) = await worker.delivered(1)
            cause = Cause.ERROR if error else Cause.DONE
            await engine.call(Settle((SettleItem(task_id, task.token, int(cause), b"", error, 1),)), worker)
            engine.clock.advance(1)
            await engine.backend.catch_up()
        page = await engine.call(SearchTasks(text))

    assert ([task.task_id for task in page.tasks], page.matches) == ([task_id], (match,))
