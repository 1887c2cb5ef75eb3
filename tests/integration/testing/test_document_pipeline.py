"""examples/document_pipeline on the virtual clock, with SQLite and the fake vendor."""

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import httpx
import pytest
from sqlalchemy import select

from examples.document_pipeline import database, tasks, vendor
from examples.document_pipeline.database import Analysis, Session, Status, outbox
from examples.document_pipeline.fake_vendor import BURST
from examples.document_pipeline.tasks import Page, Review, analyze, app, process, save_pages, summarize
from examples.document_pipeline.web import api
from tests.support.document_pipeline import APPROVAL, PAGES, fake, sqlite, start, store
from tq import Restarted, TaskFailed

__all__ = ["fake", "sqlite"]  # fixtures

CHARGE, REFUND = ("charged", "primary", 50), ("refunded", "primary", 50)


@pytest.fixture
def loop_kind():
    return "asyncio"


@pytest.fixture
async def web(tq_app):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test/tenants") as web:
        yield web


def requests(fake, path):
    return [entry for entry in fake.ledger if entry.path == path]


def payments(fake):
    moved = [entry for entry in fake.ledger if entry.outcome in ("charged", "refunded")]
    return [(entry.outcome, entry.processor, entry.cents) for entry in moved]


def test_an_approved_document_is_charged_and_published(tq_app, fake):
    document_id, handle = start(review=APPROVAL)

    assert tq_app.finish(handle) == Status.PUBLISHED
    assert database.load(document_id).index == {"broker": [1], "queue": [1, 2], "worker": [2]}
    assert payments(fake) == [CHARGE]


def test_pages_are_analyzed_at_the_vendors_rate(tq_app):
    start(["broker"] * 4)
    for analyzed in range(1, 5):
        tq_app.drain()
        assert len(tq_app.tasks(analyze, status="completed")) == analyzed
        tq_app.advance(1 / vendor.ANALYSES_PER_SECOND)


def test_a_throttled_page_is_analyzed_later(tq_app, fake):
    for _ in range(BURST):
        vendor.analyze("another customer", "broker")
    document_id, handle = start(["broker"], APPROVAL)

    tq_app.finish(handle)

    assert [entry.outcome for entry in requests(fake, "/analyses")[-2:]] == ["throttled", "analyzed"]
    assert database.load(document_id).index == {"broker": [1]}


def arrivals(fake):
    """The seconds from the first analysis to each."""
    times = [entry.arrived for entry in requests(fake, "/analyses")]
    return [round(time - times[0], 1) for time in times]


def test_long_pages_wait_for_the_vendors_character_limit(tq_app, fake):
    tq_app.finish(start(["broker".ljust(vendor.CHARACTERS_PER_SECOND // 2)] * 3, APPROVAL)[1])

    assert arrivals(fake) == [0, 0.5, 1]


def test_one_429_pauses_every_page(tq_app, fake):
    fake.overloaded_until = tq_app.clock.now_ms() / 1000 + 19.5

    assert tq_app.finish(start(["broker"] * 3, APPROVAL)[1]) == Status.PUBLISHED
    assert arrivals(fake) == [0, 20, 20.1, 20.2]


def test_a_long_outage_gets_only_probes_and_loses_no_page(tq_app, fake):
    fake.down_until = tq_app.clock.now_ms() / 1000 + 120
    document_id, handle = start(["broker"] * 5, APPROVAL)

    tq_app.finish(handle)

    assert database.load(document_id).index == {"broker": [1, 2, 3, 4, 5]}
    assert sum(entry.outcome == "down" for entry in fake.ledger) <= 3 + 120 / 3


def test_a_page_that_is_saved_again_has_one_row():
    document_id = store()
    save_pages([Page(document_id, 1, 10, ["broker"])])
    save_pages([Page(document_id, 1, 10, ["broker"]), Page(document_id, 2, 11, ["worker"])])

    with Session() as session:
        assert sorted(session.scalars(select(Analysis.receipt))) == [10, 11]


def test_a_document_that_is_cancelled_before_its_task_exists_is_not_charged(tq_app, fake):
    document_id = store(status=Status.ABORTED)

    assert tq_app.finish(process.send("acme", document_id)) == Status.ABORTED
    assert fake.ledger == []


def test_an_unreadable_page_is_left_out(tq_app):
    document_id, handle = start(["", "broker"], APPROVAL)

    assert tq_app.finish(handle) == Status.PUBLISHED
    assert database.load(document_id).index == {"broker": [2]}


def test_a_document_without_a_readable_page_fails_and_is_refunded(tq_app, fake):
    document_id, handle = start(["", ""])

    with pytest.raises(TaskFailed, match="no page could be analyzed"):
        tq_app.finish(handle)
    tq_app.drain()

    assert database.load(document_id).status == Status.ABORTED
    assert payments(fake) == [CHARGE, REFUND]


@pytest.mark.parametrize(
    ("module", "name"),
    [(tasks, "finish"), (tasks, "save_draft"), (vendor, "create_preview"), (tasks, "asdict")],
    ids=["below the wait", "in a step", "in a child", "in the batch of a group's member"],
)
def test_a_bug_parks_a_document_without_a_refund_until_a_retry(tq_app, fake, monkeypatch, module, name):
    document_id, handle = start(review=APPROVAL)
    with monkeypatch.context() as bad_deploy:
        bad_deploy.delattr(module, name)
        with pytest.raises(TaskFailed, match="is parked"):
            tq_app.finish(handle)
    assert payments(fake) == [CHARGE]

    handle.retry()

    assert tq_app.finish(handle) == Status.PUBLISHED
    assert database.load(document_id).index == {"broker": [1], "queue": [1, 2], "worker": [2]}
    assert payments(fake) == [CHARGE]


def test_a_document_that_is_not_analyzed_within_a_day_is_refunded(tq_app, fake):
    fake.overloaded_until = tq_app.clock.now_ms() / 1000 + 90_000
    _, handle = start()

    with pytest.raises(TaskFailed, match="1d"):
        tq_app.finish(handle)
    tq_app.drain()

    assert payments(fake) == [CHARGE, REFUND]


def test_a_summary_that_keeps_failing_ends_for_its_readers(tq_app, monkeypatch):
    monkeypatch.delattr(vendor, "summarize")

    with pytest.raises(TaskFailed):
        tq_app.finish(summarize.send("acme", store()))


@pytest.mark.parametrize(
    ("script", "processor"),
    [
        (["unavailable"], "primary"),
        (["reply lost", "declined"], "primary"),
        (["declined"], "backup"),
        (["declined", "reply lost"], "backup"),
        (["declined", "unavailable"], "backup"),
    ],
)
def test_one_processor_charges_once(tq_app, fake, script, processor):
    fake.script += script

    assert tq_app.finish(start(review=APPROVAL)[1]) == Status.PUBLISHED
    assert payments(fake) == [("charged", processor, 50)]


def test_a_document_that_both_processors_decline_is_not_analyzed(tq_app, fake):
    fake.script += ["declined", "declined"]

    assert tq_app.finish(start()[1]) == Status.DECLINED
    assert (payments(fake), tq_app.tasks(analyze)) == ([], [])


def test_a_late_charge_from_a_lost_worker_is_refused(fake):
    fake.script.append("declined")
    with pytest.raises(vendor.Declined):
        vendor.charge("primary", "retried", 50, token=2)
    vendor.refund("primary", "refunded")

    with pytest.raises(httpx.HTTPStatusError, match="409"):
        vendor.charge("primary", "retried", 50, token=1)
    with pytest.raises(vendor.Declined):
        vendor.charge("primary", "refunded", 50, token=1)
    assert payments(fake) == []


def test_a_rejected_document_is_refunded(tq_app, fake):
    _, handle = start(review=Review(is_approved=False, reviewer="ops"))

    assert tq_app.finish(handle) == Status.REJECTED
    assert payments(fake) == [CHARGE, REFUND]


def test_a_review_may_be_plain_json_and_an_invalid_one_is_skipped(tq_app):
    _, handle = start()
    for value in (None, "yes", {"is_approved": True, "reviewer": "ops"}):
        handle.signal("review", value)

    assert tq_app.finish(handle) == Status.PUBLISHED


def test_a_document_is_refunded_after_three_days_without_a_review(tq_app, fake):
    started_ms = tq_app.clock.now_ms()

    assert tq_app.finish(start()[1]) == Status.EXPIRED
    assert round((tq_app.clock.now_ms() - started_ms) / 3_600_000) == 72
    assert payments(fake) == [CHARGE, REFUND]


def test_an_extension_starts_the_review_period_again(tq_app):
    document_id, handle = start(["broker"])
    tq_app.drain()
    first_deadline = database.load(document_id).review_by

    handle.signal("extend")
    tq_app.drain()
    extended = database.load(document_id).review_by
    handle.signal("review", "invalid")
    handle.signal("review", APPROVAL)

    assert tq_app.finish(handle) == Status.PUBLISHED
    assert first_deadline < extended == database.load(document_id).review_by


@pytest.mark.parametrize("end", [lambda run: run.cancel(), lambda run: run.signal("review", APPROVAL)])
def test_the_preview_is_deleted_when_the_review_ends(tq_app, fake, end):
    document_id, handle = start(["broker"])
    tq_app.drain()
    assert requests(fake, "/deletions") == []

    end(handle)
    tq_app.drain()

    assert [entry.preview for entry in requests(fake, "/deletions")] == [database.load(document_id).preview]


def test_a_restarted_document_is_charged_under_a_new_key(tq_app, fake):
    document_id, handle = start(["broker queue", ""])
    tq_app.drain()
    handle.cancel()
    tq_app.drain()

    handle.retry(restart=True)
    handle.signal("review", APPROVAL)

    assert tq_app.finish(handle) == Status.PUBLISHED
    assert payments(fake) == [CHARGE, REFUND, CHARGE]
    assert [entry.key for entry in requests(fake, "/charges")] == [f"{document_id}/0", f"{document_id}/1"]


def test_a_lost_worker_cannot_close_a_document_that_was_restarted():
    document_id = store(status=Status.ABORTED)
    database.reopen(document_id, 1)

    assert database.close(document_id, 0, Status.PUBLISHED) == Status.RECEIVED


def read(handle):
    text = ""
    for item in handle.stream():
        text = "" if isinstance(item, Restarted) else text + item
    return text


def test_a_summary_that_breaks_off_repeats_only_that_page(tq_app, fake):
    fake.script += ["", "reply lost"]
    handle = summarize.send("acme", store())

    tq_app.finish(handle)

    assert read(handle) == "Page 1: broker queue \nPage 2: worker queue \n"
    assert [entry.excerpt for entry in fake.ledger] == [PAGES[0], PAGES[1], PAGES[1]]


def test_a_summary_stops_after_the_page_that_is_being_written(tq_app, fake):
    fake.script.append("reply lost")
    handle = summarize.send("acme", store())
    tq_app.drain()

    handle.signal("stop", True)
    tq_app.finish(handle)

    assert read(handle) == "Page 1: broker queue \n"


def test_a_cancel_refunds_a_charge_that_was_never_saved(tq_app, fake):
    fake.script.append("reply lost")
    document_id, handle = start()
    tq_app.drain()

    handle.cancel()
    tq_app.drain()

    assert database.load(document_id).status == Status.ABORTED
    assert payments(fake) == [CHARGE, REFUND]


@pytest.mark.parametrize(
    ("first", "paid"), [(Status.PUBLISHED, [CHARGE]), (Status.ABORTED, [CHARGE, REFUND])]
)
@pytest.mark.parametrize("then", [lambda run: run.cancel(), lambda run: run.signal("review", APPROVAL)])
def test_the_first_to_close_a_document_decides_about_the_refund(tq_app, fake, first, paid, then):
    document_id, handle = start(["broker queue", ""])
    tq_app.drain()
    database.close(document_id, 0, first)

    then(handle)
    tq_app.advance("1s")
    tq_app.drain()

    assert database.load(document_id).status == first
    assert payments(fake) == paid


async def test_a_repeated_upload_is_processed_once(tq_app, fake, web):
    document_id = uuid4()
    path = f"/acme/documents/{document_id}"
    for _ in range(2):
        assert (await web.put(path, json={"pages": PAGES})).status_code == 202
    assert (await web.put(path, json={"pages": ["other"]})).status_code == 409
    await web.post(f"{path}/review", json=APPROVAL.model_dump())

    await tq_app.afinish(app.handle(str(document_id)))

    assert (await web.get(path)).json()["status"] == "published"
    assert (await web.post(f"{path}/cancel")).json() == "published"
    assert (await web.post(f"{path}/review", json=APPROVAL.model_dump())).status_code == 409
    assert payments(fake) == [CHARGE]
    with Session() as session:
        assert session.execute(select(outbox.table)).all() == []
    await tq_app.aclose()


async def test_only_its_tenant_can_cancel_a_document(tq_app, fake, web):
    path = f"documents/{uuid4()}"
    await web.put(f"/acme/{path}", json={"pages": PAGES})

    assert (await web.post(f"/globex/{path}/cancel")).status_code == 404
    assert (await web.post(f"/acme/{path}/cancel")).json() == "aborted"
    assert (await tq_app.adrain(), fake.ledger) == ([], [])
    await tq_app.aclose()


async def test_a_translation_of_twelve_megabytes_leaves_out_an_unreadable_page(tq_app, fake, web):
    pages = [f"page {number} ".ljust(100_000, "x") for number in range(120)]
    pages[7] = ""
    document_id = store(pages=pages)
    path = f"/acme/documents/{document_id}/translation"
    fake.script += ["", "unavailable", "reply lost"]

    await web.put(path)
    handle = await tasks.translate.s(document_id).afind()

    assert await tq_app.afinish(handle) is True
    assert (await web.get(path)).json() == [page.upper() or None for page in pages]
    (failure,) = await handle.afailures()
    assert isinstance(failure, vendor.Unreadable)
    await tq_app.aclose()


def test_a_page_that_keeps_failing_fails_the_translation(tq_app):
    tq_app.stub(tasks.translate_page, lambda document_id, number: "text" if number == 1 else {}[number])

    with pytest.raises(TaskFailed, match="a page was not translated"):
        tq_app.finish(tasks.translate.send(store()))


async def test_stopping_a_translation_cancels_its_pages_and_starts_no_other(tq_app, fake, web):
    path = f"/acme/documents/{store()}/translation"
    fake.script += ["", "unavailable"]
    await web.put(path)
    await tq_app.adrain()

    assert (await web.post(f"{path}/stop")).status_code == 202
    await tq_app.arun_for("1h")

    assert [each.status for each in tq_app.tasks(tasks.translate_page)] == ["completed", "cancelled"]
    assert [(await web.post(f"{path}/stop")).status_code, (await web.get(path)).status_code] == [409, 404]
    assert [each.result for each in tq_app.tasks(tasks.translate)] == [False]
    await tq_app.aclose()


async def test_late_digests_cover_the_days_that_they_were_due_for(tq_app, web):
    now = datetime.fromtimestamp(tq_app.clock.now_ms() / 1000, UTC)
    noon = now.replace(hour=12) + timedelta(days=1)
    tq_app.advance(noon - now)
    for days in (0, 1, 1):
        store(status=Status.PUBLISHED, closed_at=noon + timedelta(days))
    store(status=Status.REJECTED, closed_at=noon)
    store(tenant="globex", status=Status.PUBLISHED, closed_at=noon)

    tq_app.serve(app)
    tq_app.advance("3d")
    await tq_app.adrain()

    days = [(noon + timedelta(days)).date().isoformat() for days in range(3)]
    assert (await web.get("/acme/digests")).json() == dict(zip(days, (1, 2, 0), strict=True))
    await tq_app.aclose()
