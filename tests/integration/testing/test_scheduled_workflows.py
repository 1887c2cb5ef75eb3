"""Due times, and schedules of chains and groups, on the in-memory broker's virtual clock."""

from datetime import timedelta

import pytest

from tests.integration.worker.harness import working
from tests.support.admin import Admin
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient, BadRequest, PayloadTooLarge, Retry, chain, current, group

app = App()
HOUR = timedelta(hours=1)


@app.task(name="due")
def due(*earlier: object) -> object:
    return current().scheduled_at


@app.task(name="slow", retry=Retry("fixed", base="5h"))
def slow() -> object:
    ctx = current()
    if ctx.attempt == 1:
        raise ValueError("not yet")
    ctx.sleep("nap", "5h")
    return ctx.scheduled_at, ctx.metadata


@app.task(name="broken", max_retries=0)
def broken() -> None:
    raise ValueError("broken")


def runs(name="r"):
    return [each.status for each in reversed(app.schedules.get(name).runs)]


def test_runs_that_catch_up_know_their_due_times(tq_app):
    first = app.schedules.set("r", due.s(), every="1h", missed="all").next_run_at
    tq_app.advance("3.5h")
    assert [each.result for each in tq_app.drain()] == [first, first + HOUR, first + 2 * HOUR]
    assert tq_app.finish(app.schedules.trigger("r")) == first + 2.5 * HOUR
    assert tq_app.finish(due.send()) is due() is None


def test_due_time_survives_retries_and_wakes(tq_app):
    first = app.schedules.set("r", slow.options(metadata={"a": "b"}).s(), every="1h").next_run_at
    tq_app.advance("1h")
    (run,) = app.schedules.pause("r").runs
    assert tq_app.finish(app.handle(run.task_id)) == [first, {"a": "b"}]


def test_every_member_and_error_handler_has_the_due_time(tq_app):
    flow = (group(due.s(), due.s()) | due.s() | broken.si()).on_error(due.s())
    info = app.schedules.set("r", flow, every="1h")
    for hours in range(2):
        tq_app.advance("1h")
        results = [each.result for each in tq_app.drain() if each.task_type == "due"]
        assert results == [info.next_run_at + hours * HOUR] * 4
    assert (info.task_type, info.workflow) == ("tq.chain", "group(due * 2) | due | broken")
    assert info.workflow in Admin(tq_app.address).run("schedules", "list").out
    assert runs() == ["dead_letter"] * 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["blocked"]),
        ({"missed": "all"}, ["blocked"] * 3),
        ({"missed": "skip"}, ["expired", "expired", "blocked"]),
        ({"missed": "all", "overlap": "skip"}, ["blocked"]),
        ({"expires": "10s"}, ["expired", "expired", "blocked"]),
    ],
)
def test_policies_while_no_worker_takes_the_runs(tq_app, options, expected):
    app.schedules.set("r", group(due.s(), due.s()) | due.s(), every="30s", **options)
    for _ in range(3):
        tq_app.advance("30s")
    assert runs() == expected
    assert len(tq_app.drain()) == 3 * expected.count("blocked")


@pytest.mark.parametrize("flow", [due.s() | slow.si(), group(slow.s())])
@pytest.mark.parametrize(("overlap", "count"), [("allow", 2), ("skip", 1)])
def test_started_run_neither_expires_nor_counts_as_missed(tq_app, flow, overlap, count):
    app.schedules.set("r", flow, every="1h", expires="1m", overlap=overlap)
    for _ in range(2):
        tq_app.advance("1h")
        tq_app.drain()
    assert runs() == ["blocked"] * count


def test_limits_and_mistakes(tq_app):
    app.schedules.set("r", group(due.s() for _ in range(99)), every="1h")
    assert len(tq_app.finish(app.schedules.trigger("r"))) == 99
    with pytest.raises(BadRequest, match="at most 100"):
        app.schedules.set("r", group(due.s() for _ in range(100)), every="1h")
    with pytest.raises(PayloadTooLarge, match="8192"):
        app.schedules.set("r", chain(due.s("x" * 9_000)), every="1h")
    with pytest.raises(BadRequest, match="set `expires` on the schedule"):
        app.schedules.set("r", chain(due.options(expires="1h").s()), every="1h")


def declaring_app():
    found = App()

    @found.task(name="one")
    def one() -> int:
        return 1

    found.schedules.declare("a", group(one.s(), one.s()), every="1h")
    found.schedules.declare("b", group(one.s()), every="1h")
    with pytest.raises(BadRequest, match="already declared"):
        found.schedules.declare("a", group(one.s()), every="1h")
    with pytest.raises(BadRequest, match="already declared"):
        found.every("1h", name="a")(lambda: None)
    with pytest.raises(BadRequest, match="needs a call such as"):
        found.schedules.declare("c", one, every="1h")
    return found


def test_serve_starts_declared_workflows(tq_app):
    tq_app.serve(declaring_app())
    tq_app.advance("1h")
    assert len(tq_app.drain()) == 3


async def test_worker_declares_workflows(tq_broker):
    async def are_declared():
        return [each.declared for each in await client.schedules.list()] == [True, True]

    async with AsyncClient(tq_broker.address) as client, working(tq_broker, declaring_app()):
        await async_wait_until(are_declared)
        assert await client.wait_for_result(await client.schedules.trigger("a"), 60) == b"\x92\x01\x01"
