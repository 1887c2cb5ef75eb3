"""The options in a task's definition apply to senders that do not know them."""

import asyncio
import functools
import json
from contextlib import asynccontextmanager

import msgpack
import pytest

from tests.integration.worker.harness import worker_of_broker, working
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient, BadRequest, Breaker, Concurrency, Debounce, Rate, Task
from tq.broker.api.rest.models.workflows import read_workflow
from tq.messages import GetTask, Submit, SubmitWorkflow
from tq.model import ids
from tq.protocol.validate import check_request

LIMITS = {
    "queue": "billing",
    "priority": "high",
    "timeout": "9s",
    "retry": [1] * 5,
    "result_ttl": "2h",
    "concurrency": [Concurrency(2, key="{order[id]}"), Concurrency(9, name="all")],
    "rate": Rate("100/s", key="{tenant}", cost="{tokens}", burst=100),
    "fair_by": "{tenant}",
    "breaker": Breaker(failures=5, cooldown="1m", key="{tenant}"),
}
SHOWN = ("queue", "priority", "timeout_ms", "max_retries", "retry", "result_ttl_ms", "unique_key", "flow")


def define(broker, **options):
    app = App(broker.address)

    @app.task(name="charge", **options)
    async def charge(order: dict, tokens: int = 3, tenant: str = "main"):
        raise ConnectionError

    return app, charge


@asynccontextmanager
async def declared(broker, **options):
    """Yield a client and the task, after a worker has declared the options and left."""
    app, charge = define(broker, **options)
    async with AsyncClient(broker.address) as client:
        async with working(broker, app):
            await async_wait_until(client.workers)
        yield client, charge
    await app.aclose()


async def options_of(client, task_id):
    view = await client.call(GetTask(ids.from_text(task_id)))
    return {name: getattr(view, name) for name in SHOWN}


@pytest.mark.parametrize(
    "merging", [{"unique": "{order[id]}/{tenant}"}, {"debounce": Debounce("1m", "{tenant}")}]
)
async def test_a_json_call_gets_the_options_of_the_app_s_own_send(tq_broker, merging):
    async with declared(tq_broker, **LIMITS, **merging) as (client, charge):
        own = await charge.asend({"id": 7}, 5)
        expected = await options_of(client, own.id)
        await own.acancel()

        for call in ({"order": {"id": 7}, "tokens": 5}, [{"id": 7}, 5, "main"]):
            task_id = await client.submit_task("charge", json.dumps(call).encode())
            assert await options_of(client, task_id) == expected
            assert (await client.submit_task("charge", json.dumps(call).encode())) == task_id
            await client.cancel_task(task_id)


async def test_what_a_sender_states_wins_also_if_it_is_the_default(tq_broker):
    async with declared(tq_broker, **LIMITS, unique="{tenant}") as (client, charge):
        stated = {"queue": "default", "priority": 150, "timeout": 300, "max_retries": 3, "concurrency": 1}
        off = {"tq.limits_off": "rate,unique"}
        task_id = await client.submit_task("charge", b'{"order": {}}', metadata=off, **stated)
        found = await options_of(client, task_id)
        own = await options_of(client, (await charge.options(result_ttl=None).asend({"id": 1})).id)

    assert [found[name] for name in SHOWN[:4]] == ["default", 150, 300_000, 3]
    assert (found["flow"].concurrency, found["flow"].rates, found["unique_key"]) == (1, (), "")
    assert (found["flow"].fair_key, own["result_ttl_ms"]) == ("main", 0)


@pytest.mark.parametrize(
    ("options", "payload", "stated", "problem"),
    [
        ({"fair_by": "{order[id]}"}, b'{"order": {}}', {}, r"the payload has no order\[id\]"),
        ({"fair_by": "{order}"}, b'{"order": {}}', {}, "neither a string nor a number"),
        ({"fair_by": "{tokens:03}"}, b'{"order": {}}', {}, "only an App can apply the format"),
        ({"fair_by": "{tenant}"}, b"\xff", {}, "not a readable call"),
        ({"fair_by": "{tenant}"}, b"[{}]".ljust(2**20 + 1), {}, "only 1,048,576 bytes"),
        ({"expires": "1m"}, b"", {"delay": "1h"}, "expires before it is due"),
    ],
    ids=range(6),
)
async def test_a_call_that_cannot_have_its_declared_options_is_refused(
    tq_broker, options, payload, stated, problem
):
    async with declared(tq_broker, **options) as (client, _):
        with pytest.raises(BadRequest, match=problem):
            await client.submit_task("charge", payload, **stated)


async def test_members_and_schedules_get_them_too(tq_broker):
    async with declared(tq_broker, max_retries=0, fair_by="{tenant}", unique="all", expires="1h") as (
        client,
        _,
    ):
        task_id = ids.to_text(ids.new_id())
        member = {"task_type": "charge", "payload_json": [1, "acme"], "task_id": task_id}
        body = {"chain": [{"task": {"task_type": "first"}}, {"task": member}]}
        (part,) = read_workflow(json.dumps(body).encode(), ids.new_id(), {}).parts
        await client.call(check_request(SubmitWorkflow(*msgpack.unpackb(part, use_list=False))))
        await client.schedules.set("nightly", Task("charge", b'{"order": {}}'), every="1d")
        found = [
            await options_of(client, each) for each in (task_id, await client.schedules.trigger("nightly"))
        ]

    assert [(each["max_retries"], each["flow"].fair_key, each["unique_key"]) for each in found] == [
        (0, "acme", ""),
        (0, "main", "charge(all)"),
    ]


async def test_a_task_that_came_before_the_first_worker_is_not_retried_against_its_definition(tq_broker):
    app, _ = define(tq_broker, max_retries=0)
    async with AsyncClient(tq_broker.address) as client:
        task_id = await client.submit_task("charge", b'{"order": {}}')
        async with working(tq_broker, app):
            (info,) = await client.wait_for_tasks([task_id], 60)
    await app.aclose()

    assert (info.status, len(info.attempts)) == ("dead_letter", 1)


@pytest.mark.parametrize("merging", [{"unique": "{order[id]}/{tenant}"}, {}])
async def test_it_gets_all_the_options_of_a_later_send(tq_broker, merging):
    async with AsyncClient(tq_broker.address) as client:
        early = await client.submit_task("charge", b'{"order": {"id": 7}}', delay="1d")
        await client.schedules.set("nightly", Task("charge", b'{"order": {"id": 8}}'), every="1d")
    async with declared(tq_broker, **LIMITS, **merging) as (client, charge):
        found = await options_of(client, early)
        await client.cancel_task(early)
        run_id = await client.schedules.trigger("nightly")

        assert found == await options_of(client, (await charge.asend({"id": 7})).id)
        assert (await options_of(client, run_id))["flow"].concurrency_key == "8"


async def test_a_backlog_runs_within_the_limit_that_its_first_worker_declares(tq_broker):
    app, running = App(tq_broker.address), []

    @app.task(name="render", concurrency=Concurrency(1, key="{scene}"), queue="gpu")
    async def render(scene: int):
        running.append(scene)
        await asyncio.Event().wait()

    async with AsyncClient(tq_broker.address) as client:
        await client.submit_tasks([Task("render", b'{"scene": %d}' % (n // 1_100)) for n in range(1_200)])
        unreadable = await client.submit_task("render", b"{}", delay="1d")
        async with worker_of_broker(app, tq_broker.address):
            await async_wait_until(lambda: len(running) == 2)
            assert (await client.list_tasks(queue="gpu", status="pending")).total == 1_198
            assert len(await client.list_tasks(queue="gpu", status="scheduled")) == 1
        assert (await options_of(client, unreadable))["flow"].concurrency_limits[0][:2] == (1, "")
        assert not await client.list_tasks(queue="default")
    await app.aclose()


async def test_a_large_batch_gets_its_keys_and_stays_ahead_of_later_sends(tq_broker):
    payloads = [json.dumps({"order": {}, "tenant": f"t{n}"}).encode().ljust(4_000) for n in range(600)]
    tasks = [Task("charge", each).spec_with(ids.new_id()) for each in payloads]
    later = Task("other", dependencies=[ids.to_text(tasks[-1].task_id)]).spec_with(ids.new_id())
    async with declared(tq_broker, fair_by="{tenant}") as (client, _):
        await asyncio.gather(client.call(Submit(tuple(tasks))), client.call(Submit((later,))))

        assert (await options_of(client, ids.to_text(tasks[-1].task_id)))["flow"].fair_key == "t599"


def timed(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@timed
def export(db, customer="main", report="daily"): ...


@timed
def export_all(*rows, customer="main"): ...


def export_named(*, customer="main"): ...


@pytest.mark.parametrize("function", [export, export_all, export_named])
async def test_a_key_is_read_from_a_named_argument_whatever_else_the_call_omits(tq_broker, function):
    app = App(tq_broker.address)
    app.task(name="export", fair_by="{customer}", unique="{customer}")(function)
    async with AsyncClient(tq_broker.address) as client:
        async with working(tq_broker, app):
            await async_wait_until(client.workers)

        for call, key in [
            (b'{"customer": "acme"}', "acme"),
            (b'{"args": [1], "kwargs": {"customer": "b"}}', "b"),
            (msgpack.packb([[], {"customer": "c"}]), "c"),
            (b"{}", "main"),
        ]:
            found = await options_of(client, await client.submit_task("export", call))
            assert (found["flow"].fair_key, found["unique_key"]) == (key, f"export({key})")
        with pytest.raises(BadRequest, match="does not name customer, and its position is ambiguous"):
            await client.submit_task("export", b'["acme", "weekly"]')
    await app.aclose()
