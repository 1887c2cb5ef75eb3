"""Progress over calls, failed members and a repeated cancel."""

import re

import pytest

from tests.support.admin import Admin
from tq import App, Fatal, InvalidStatus, TaskFailed, chain, current, group
from tq.broker.engine.workflows import trees
from tq.broker.machine.workflows import submit
from tq.client.aio import results as aio_results
from tq.client.sync import results as sync_results

app = App("nowhere.invalid:1")
torn = set()


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    torn.clear()
    monkeypatch.setattr(trees, "SLICE_ITEMS", 2)
    for module in (aio_results, sync_results):
        monkeypatch.setattr(module, "PAGE_NODES_MAX", 3)


@pytest.fixture(params=["counted", "stored without counts"])
def any_workflow(request, monkeypatch):
    if request.param != "counted":
        monkeypatch.setattr(submit, "FAILURE_COUNTS_VERSION", 99)


@app.task
def page(number):
    if number in torn:
        raise Fatal(f"page {number} is torn")
    return number


@app.task
def document(report=None):
    if report:
        current().progress(report, "reading")
    return current().call(
        "pages", group(page.options(delay="1h" if n == 9 else None).s(n) for n in range(10))
    )


@app.task
def nested(depth):
    return current().call("inner", nested.s(depth - 1) if depth else page.s(0))


def numbers(failures):
    return [
        int(found[1]) if (found := re.search(r"page (\d+)", each.error)) else each.status for each in failures
    ]


def test_a_durable_task_counts_itself_and_the_tasks_of_its_calls(tq_app):
    plain, reporting = document.send(), document.send(0.25)
    assert plain.progress() == (0, 1)
    tq_app.drain()

    done, total = progress = plain.progress()
    assert (done, total, progress.failed, progress.fraction) == (9, 11, 0, 9 / 11)
    assert (reporting.progress(), reporting.progress().fraction) == ((9, 11), 0.25)
    tq_app.finish(plain)
    assert (plain.progress(), plain.progress().fraction) == ((11, 11), 1)


def test_calls_count_at_any_depth_but_a_groups_member_counts_once(tq_app):
    deep, members = nested.send(20), group(nested.s(2), nested.s(2)).send()
    tq_app.drain()

    assert (deep.progress(), members.progress()) == ((22, 22), (2, 2))


def test_compensations_are_not_counted_and_a_completed_task_is_whole(tq_app):
    @app.task
    def saga(fails):
        current().call("first", page.s(0), compensate=page.si(2))
        try:
            current().call("second", page.s(1))
        except TaskFailed:
            if fails:
                raise

    torn.add(1)
    completed, failed = saga.send(False), saga.send(True)
    tq_app.drain()

    assert (completed.progress(), completed.progress().fraction) == ((2, 3), 1)
    assert numbers(completed.failures()) == [1]
    assert (failed.progress(), failed.progress().failed) == ((1, 3), 2)
    assert failed.failures()[1].task_id == failed.id


async def test_failures_are_listed_in_member_order_until_a_retry(tq_app, any_workflow):
    torn.update((1, 2, 4, 5, 11, 12, 13, 14, 20))
    inner = group(page.s(n) for n in range(10, 16))
    handle = chain(group(*(page.s(n) for n in range(6)), inner, page.s(20)), page.si(0)).send()
    await tq_app.adrain()

    progress = await handle.aprogress()
    assert (progress, progress.failed) == ((4, 14), 10)
    assert numbers(handle.failures()) == numbers(await handle.afailures()) == [*sorted(torn), "cancelled"]
    first = handle.failures()[0]
    with pytest.raises(TaskFailed) as raised:
        app.handle(first.task_id).result()
    assert (type(first), str(first)) == (type(raised.value), str(raised.value))

    torn.intersection_update({12})
    handle.retry()
    assert (handle.progress().failed, handle.failures()) == (0, [])
    await tq_app.adrain()
    assert numbers(handle.failures()) == [12, "cancelled"]
    await tq_app.aclose()


def test_a_failure_has_the_class_of_its_tasks_exception(tq_app):
    @app.task(max_retries=0)
    def look_up(key):
        return {"known": 1}[key]

    handle = group(look_up.s("known"), look_up.s("unknown"), return_exceptions=True).send()
    tq_app.drain()

    (failure,) = handle.failures()
    assert isinstance(failure, KeyError) and isinstance(failure, TaskFailed)


def test_a_single_task_is_its_own_failure(tq_app):
    torn.add(1)
    good, bad = page.send(0), page.send(1)
    tq_app.drain()

    assert (good.failures(), numbers(bad.failures()), bad.progress().failed) == ([], [1], 1)
    assert repr(bad.progress()) == "Progress(done=0, total=1, failed=1)"


@pytest.mark.parametrize(("failed", "shown", "rest"), [(3, 3, "34 more"), (14, 10, "30 more, 4 failed")])
def test_status_shows_failed_members_first(tq_app, any_workflow, failed, shown, rest):
    torn.update(range(40 - failed, 40))
    handle, admin = (group(page.s(n) for n in range(40)) | page.si(0)).send(), Admin(tq_app.address)
    tq_app.drain()

    lines = admin.run("status", handle.id, COLUMNS="200").out.splitlines()

    members = [line for line in lines if re.match("│  .─", line)]
    assert [int(re.search(r"page (\d+) is", line)[1]) for line in members[:shown]] == sorted(torn)[:shown]
    assert members[-1].strip().endswith(rest)
    assert admin.document("status", handle.id)["workflow"]["nodes"][2]["status"] == "completed"


async def test_cancelling_again_does_nothing(tq_app):
    completed, handle = page.send(0), document.send()
    await tq_app.adrain()
    handle.cancel()

    handle.cancel()
    await handle.acancel()

    with pytest.raises(InvalidStatus):
        handle.cancel(compensate=False)
    with pytest.raises(InvalidStatus):
        await handle.acancel(compensate=False)
    with pytest.raises(InvalidStatus):
        completed.cancel()
    with pytest.raises(InvalidStatus):
        await completed.acancel()
    await tq_app.aclose()
