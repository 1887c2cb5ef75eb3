"""Who may read a result in pages, and what a worker gets that cannot."""

import msgpack
import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tests.integration.broker.engine.workflows import call, send, settle
from tests.support.waiting import async_wait_until
from tq.broker.engine.workflows import results
from tq.broker.machine.workflows import passes
from tq.errors import BadRequest, InvalidStatus, LeaseLost, TaskNotFound
from tq.messages import GetTask, LoadResults, Purge, ReadResults, Register
from tq.messages.workflows import AS_ARGUMENT, CHAIN, GROUP
from tq.model.ids import new_id
from tq.model.task import COMPLETED
from tq.workflows.results import find_reference
from tq.workflows.tree import Call, Composite

PAGES = ["a" * 60, "b" * 60, "c" * 60]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 100)
    monkeypatch.setattr(results, "PAGE_VALUES_MAX", 2)


async def run_group(engine, *followers):
    root = await send(engine, Composite(CHAIN, (Composite(GROUP, (call(), call(), call())), *followers)))
    worker = await engine.worker(capacity=3)
    for delivery, text in zip(await worker.delivered(3), PAGES, strict=True):
        await settle(engine, worker, delivery, text)
    return root


async def loading_worker(engine):
    peer = FakePeer()
    await engine.call(
        Register(new_id(), "new", ("default",), ("merge",), 1, code="new", loads_results=True), peer
    )
    return peer


async def test_a_worker_that_cannot_load_results_parks_the_task_for_one_that_can():
    async with running_engine() as engine:
        merge = Call(spec(task_type="merge", max_retries=0, payload=b""), AS_ARGUMENT)
        old = await engine.worker(types=("merge",))
        await run_group(engine, merge)

        async def is_parked():
            return "cannot read it in pages" in (await engine.call(GetTask(merge.task.task_id))).state_reason

        await async_wait_until(is_parked)
        (delivery,) = await (await loading_worker(engine)).delivered(1)

        assert not old.pushes and delivery.attempt == 1
        read, data = LoadResults(*delivery[:2], find_reference(delivery.payload)[0].task_id), b""
        for cursor in ("1", ""):
            page = await engine.call(read)
            assert page.next_cursor == cursor
            read, data = read._replace(cursor=cursor), data + page.data
        assert msgpack.unpackb(data) == PAGES


async def test_a_page_that_begins_inside_one_inner_group_reads_the_next_from_its_start(monkeypatch):
    monkeypatch.setattr(results, "PAGE_VALUES_MAX", 3)
    async with running_engine() as engine:
        inner = [Composite(GROUP, (call(), call(), call())) for _ in range(2)]
        await send(engine, Composite(CHAIN, (Composite(GROUP, tuple(inner)), call(task_type="merge"))))
        worker = await engine.worker(capacity=6)
        for delivery in await worker.delivered(6):
            await settle(engine, worker, delivery, PAGES[0])
        (delivery,) = await (await loading_worker(engine)).delivered(1)

        read = ReadResults(find_reference(delivery.payload)[0].task_id)
        pages = [await engine.call(read)]
        while pages[-1].next_cursor:
            pages.append(await engine.call(read._replace(cursor=pages[-1].next_cursor)))

        assert msgpack.unpackb(b"".join(page.data for page in pages)) == [[PAGES[0]] * 3] * 2


async def test_a_lease_permits_only_the_reads_that_references_need():
    async with running_engine() as engine:
        await run_group(engine, call(task_type="merge"))
        (delivery,) = await (await loading_worker(engine)).delivered(1)
        group_id = find_reference(delivery.payload)[0].task_id
        (other,) = await engine.submit(spec(task_type="other"))
        worker = await engine.worker(types=("other",))
        await settle(engine, worker, *await worker.delivered(1), "private")

        assert (await engine.call(ReadResults(other))).data == msgpack.packb("private")
        with pytest.raises(LeaseLost):
            await engine.call(LoadResults(delivery.task_id, delivery.token + 1, group_id))
        for is_input in (False, True):
            with pytest.raises(BadRequest, match="permits no read"):
                await engine.call(LoadResults(*delivery[:2], other, is_input=is_input))


async def test_a_read_that_cannot_be_served_says_why():
    async with running_engine() as engine:
        root = await run_group(engine)
        (waiting,) = await engine.submit(spec(task_type="idle"))

        with pytest.raises(InvalidStatus, match="has no result: it is pending"):
            await engine.call(ReadResults(waiting))
        for cursor in ("x", "1..2", "-1"):
            with pytest.raises(BadRequest, match="cursor"):
                await engine.call(ReadResults(root, cursor))
        page = await engine.call(ReadResults(root))
        await engine.call(Purge(COMPLETED))
        with pytest.raises(TaskNotFound):
            await engine.call(ReadResults(root, page.next_cursor))
