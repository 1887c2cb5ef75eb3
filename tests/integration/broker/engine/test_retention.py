"""Retention scans in short steps and avoids rereading rows."""

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

from tests.integration.broker.engine.harness import Engine, running_engine, spec
from tests.integration.broker.engine.retention import DAY_MS, WEEK, kept, until_kept
from tq.broker.engine.admin import retention
from tq.broker.engine.admin.retention import RETENTION_CHUNK
from tq.broker.engine.backend import EngineSettings
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table
from tq.messages import Cancel, GetHealth, Import, Purge, Purged, Retry
from tq.model.ids import new_id
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, EXPIRED, EndedTask


class CountingStore(MemoryStore):
    """Counts the rows of the index that were read."""

    read_rows = 0

    def scan(
        self, table: Table, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(table, start, stop, reverse=reverse):
            self.read_rows += table is Table.INDEX
            yield row


def ended(engine: Engine, *, created_days: float, ended_days: float, state: int = COMPLETED) -> EndedTask:
    """A task of so many days ago."""
    now_ms = engine.clock.now_ms()
    created_ms, ended_ms = now_ms - int(created_days * DAY_MS), now_ms - int(ended_days * DAY_MS)
    return EndedTask(new_id(), "echo", state, created_ms=created_ms, ended_ms=ended_ms)


async def import_tasks(engine: Engine, *tasks: EndedTask) -> None:
    for start in range(0, len(tasks), 1_000):
        await engine.call(Import(tasks[start : start + 1_000]))


async def purge(engine: Engine, state: int, older_than_ms: int) -> int:
    """Purge until no more remain, as clients do."""
    purged = 0
    while True:
        step = await engine.call(Purge(state, older_than_ms))
        assert isinstance(step, Purged)
        purged += step.purged
        if not step.more:
            return purged


async def test_scan_yields_the_disk_thread_between_steps() -> None:
    store = CountingStore()

    async with running_engine(store=store) as engine:
        await import_tasks(engine, *[ended(engine, created_days=8, ended_days=1) for _ in range(5_000)])
        look = asyncio.ensure_future(purge(engine, COMPLETED, 7 * DAY_MS))
        read = [store.read_rows]
        while not look.done():
            turn: asyncio.Future[int | Exception] = asyncio.get_running_loop().create_future()
            engine.disk.call(lambda: store.read_rows, turn.set_result)
            read.append(await turn)  # type: ignore[arg-type]
        assert await look == 0
        assert read[-1] - read[0] >= 5_000
        # At most one step is in flight at the request, and one more runs before its reply.
        assert max(after - before for before, after in zip(read, read[1:], strict=False)) <= 1_000


async def test_recent_tasks_are_not_rescanned() -> None:
    store = CountingStore()

    async with running_engine(store=store) as engine:
        await import_tasks(engine, *[ended(engine, created_days=8, ended_days=1) for _ in range(2_000)])
        assert await purge(engine, COMPLETED, 7 * DAY_MS) == 0
        read = store.read_rows
        engine.clock.advance(60_000)
        assert await purge(engine, COMPLETED, 7 * DAY_MS) == 0
        assert store.read_rows == read
        engine.clock.advance(6 * DAY_MS)
        assert await purge(engine, COMPLETED, 7 * DAY_MS) == 2_000


async def test_new_tasks_are_not_read_before_they_can_be_old() -> None:
    store = CountingStore()

    async with running_engine(store=store) as engine:
        for task_id in await engine.submit(*[spec() for _ in range(500)]):
            await engine.call(Cancel(task_id))
        read = store.read_rows
        assert await purge(engine, CANCELLED, DAY_MS) == 0
        assert store.read_rows - read <= 1


async def test_old_import_is_deleted_despite_newer_tasks_before_it() -> None:
    async with running_engine(settings=WEEK) as engine:
        young = ended(engine, created_days=1, ended_days=1)
        old = ended(engine, created_days=9, ended_days=8)
        later = ended(engine, created_days=9, ended_days=6)
        await import_tasks(engine, young, old, later)
        await engine.backend.catch_up()
        await until_kept(engine, {young.task_id, later.task_id})
        engine.clock.advance(2 * DAY_MS)
        await engine.backend.catch_up()
        await until_kept(engine, {young.task_id})


async def test_imported_task_goes_in_time_after_a_restart_too() -> None:
    store, log = MemoryStore(), MemoryLog()

    async with running_engine(store=store, log=log, settings=WEEK) as engine:
        young = ended(engine, created_days=1, ended_days=1)
        await import_tasks(engine, young, ended(engine, created_days=9, ended_days=6))
        young_id, now_ms = young.task_id, engine.clock.now_ms()

    async with running_engine(store=store, log=log, settings=WEEK) as engine:
        engine.clock.advance(now_ms - engine.clock.now_ms() + 2 * DAY_MS)
        await engine.backend.catch_up()
        await until_kept(engine, {young_id})


@pytest.mark.parametrize("seed", range(20))
async def test_scan_finds_exactly_the_old_tasks_under_random_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "STEP_ROWS", 3)
    monkeypatch.setattr(retention, "SPAN_MS", 2)
    monkeypatch.setattr(retention, "SEARCHED_ROWS_MAX", 10)
    print(f"seed {seed}")
    rng = Random(seed)  # noqa: S311

    async with running_engine() as engine:
        waiting: list[bytes] = []
        ended_ms: dict[bytes, int] = {}
        for _ in range(300):
            now_ms = engine.clock.now_ms()
            match rng.randrange(7):
                case 0 | 1:
                    waiting += await engine.submit(
                        *[spec(rng.choice("ab")) for _ in range(rng.randint(1, 4))]
                    )
                case 2 | 3 if waiting:
                    task_id = waiting.pop(rng.randrange(len(waiting)))
                    await engine.call(Cancel(task_id))
                    ended_ms[task_id] = now_ms
                case 4 if ended_ms:
                    task_id = rng.choice(list(ended_ms))
                    await engine.call(Retry(task_id))
                    waiting.append(task_id)
                    del ended_ms[task_id]
                case 5:
                    created, done = sorted((rng.randint(0, 60), rng.randint(0, 60)), reverse=True)
                    task = EndedTask(
                        new_id(), "a", CANCELLED, created_ms=now_ms - created, ended_ms=now_ms - done
                    )
                    await import_tasks(engine, task)
                    ended_ms[task.task_id] = now_ms - done
                case 6:
                    older_than_ms = rng.choice((20, 30, 40))
                    old = {one for one, at_ms in ended_ms.items() if at_ms <= now_ms - older_than_ms}
                    assert await purge(engine, CANCELLED, older_than_ms) == len(old)
                    ended_ms = {one: at_ms for one, at_ms in ended_ms.items() if one not in old}
                    assert await kept(engine, CANCELLED) == set(ended_ms)
            engine.clock.advance(rng.randint(0, 3))


async def test_restart_does_not_rescan_recent_history() -> None:
    store, log = CountingStore(), MemoryLog()
    async with running_engine(store=store, log=log) as engine:
        await engine.submit(*[spec(expires_at_ms=1) for _ in range(500)])

    async with running_engine(store=store, log=log) as engine:
        assert await purge(engine, EXPIRED, 60_000) == 0
    assert store.read_rows == 1


async def test_count_limit_keeps_the_newest_completed_tasks_and_all_dead_letters() -> None:
    async with running_engine(settings=EngineSettings(max_completed_tasks=5)) as engine:
        dead = ended(engine, created_days=1, ended_days=1, state=DEAD_LETTER)
        tasks = [
            ended(engine, created_days=1, ended_days=1)._replace(queue=f"q{number % 3}")
            for number in range(RETENTION_CHUNK + 20)
        ]
        await import_tasks(engine, dead, *tasks)

        await engine.backend.catch_up()

        await until_kept(engine, {task.task_id for task in tasks[-5:]})
        assert await kept(engine, DEAD_LETTER) == {dead.task_id}


async def test_old_dead_letters_stay_and_health_reports_many_of_them() -> None:
    async with running_engine() as engine:
        dead = [ended(engine, created_days=400, ended_days=400, state=DEAD_LETTER) for _ in range(1_000)]
        await import_tasks(engine, *dead[1:], ended(engine, created_days=8, ended_days=8))
        await engine.backend.catch_up()
        await until_kept(engine, set())
        assert (await engine.call(GetHealth())).problems == ()

        await import_tasks(engine, dead[0])
        health = await engine.call(GetHealth())

    assert health.passes and "1,000 dead letters take disk space" in health.problems[0]


async def test_size_limit_deletes_the_earliest_completed_tasks_and_no_more() -> None:
    async with running_engine(settings=EngineSettings(max_history_bytes=55_000)) as engine:
        tasks = [
            ended(engine, created_days=1, ended_days=1)._replace(payload=bytes(10_000)) for _ in range(20)
        ]
        await import_tasks(engine, *tasks)
        for _ in range(2):
            await engine.backend.catch_up()
            await until_kept(engine, {task.task_id for task in tasks[-5:]})
