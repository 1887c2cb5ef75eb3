"""The service's tasks: `tq-worker examples.document_pipeline.tasks:app`."""

import asyncio
import os
from collections import defaultdict
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, time, timedelta
from uuid import UUID

from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import delete, func, insert, orm, select, tuple_

import tq
from examples.document_pipeline import database, vendor
from examples.document_pipeline.app import app
from examples.document_pipeline.database import (
    OPEN,
    Analysis,
    Digest,
    Document,
    Sale,
    Session,
    Status,
    Translation,
    once,
    outbox,
)

CENTS_PER_PAGE = 25
CHARACTERS_BURST = 5_000
SUMMARY_PAGES_MAX = 10
RECIPIENTS = ("customer", "accountant")
REVIEW_PERIOD = timedelta(seconds=float(os.environ.get("REVIEW_SECONDS", 3 * 86_400)))
BACKOFF = tq.Retry(base="500ms", cap="1m")
BREAKER = tq.Breaker(failures=3, cooldown="3s")


@dataclass
class Page:
    document_id: UUID
    number: int
    receipt: int
    keywords: list[str]


class Review(BaseModel):
    is_approved: bool
    reviewer: str = Field(max_length=100, pattern=r"^[^\x00]*$")  # PostgreSQL cannot store NUL


@app.task(name="documents.process", fair_by="{tenant}", max_retries=15, retry=BACKOFF)
def process(tenant: str, document_id: UUID) -> Status:
    """Runs again from the top after each wait. Every effect is in a step, and every step is idempotent.

    Only `Fatal`, the timeout of the analysis and a cancel end it early. Any other failure parks it.
    """
    ctx = tq.current()
    # Register it before charging: a worker can die after the charge and before saving it.
    ctx.compensate("refund on abort", refund.si(document_id, ctx.restarts))
    if ctx.restarts:
        ctx.step("reopen", database.reopen, document_id, ctx.restarts)
    sizes = ctx.step("measure pages", measure_pages, document_id)
    if not sizes:
        return Status.ABORTED
    cents = len(sizes) * CENTS_PER_PAGE
    try:
        processor = pay(document_id, cents)
    except vendor.Declined:
        return finish(document_id, Status.DECLINED)
    once.step("record sale", record_sale, payment_key(document_id, ctx.restarts), cents)

    analyses = (analyze.s(tenant, document_id, n, size) | save_pages.s() for n, size in enumerate(sizes, 1))
    # A failed page may be a bug, so it is not caught: leaving it out would publish a wrong index.
    are_readable = ctx.call("analyze", tq.group(analyses), timeout="1d")
    if not any(are_readable):
        raise tq.Fatal("no page could be analyzed")
    # Only the child's result names the preview, so its deletion cannot be registered beforehand.
    preview = ctx.call("preview", create_preview.s(document_id), compensate=delete_preview.s())
    ctx.step("save draft", save_draft, document_id, ctx.restarts, processor, preview)

    outcome, reviewer = wait_for_review(document_id)
    status = finish(document_id, outcome, reviewer)
    ctx.call("delete preview", delete_preview.s(preview))
    return status


def payment_key(document_id: UUID, restarts: int) -> str:
    """Name a payment. The refund is another task and must name it too, so a step's own key would not do.

    A refund closes its key, so a document that an operator restarts needs a new one.
    """
    return f"{document_id}/{restarts}"


def pay(document_id: UUID, cents: int) -> str:
    """Fall back only on a decline: after any other error, the primary processor may have charged."""
    ctx = tq.current()
    key = payment_key(document_id, ctx.restarts)
    try:
        return ctx.step("charge primary", vendor.charge, vendor.PRIMARY, key, cents, ctx.token)
    except vendor.Declined:
        # Later runs replay the decline, so they do not ask the primary processor again.
        return ctx.step("charge backup", vendor.charge, vendor.BACKUP, key, cents, ctx.token)


def record_sale(session: orm.Session, payment: str, cents: int) -> None:
    session.add(Sale(payment_key=payment, cents=cents))
    outbox.send(session, mail_invoice.prepare(payment))


@app.task(name="documents.mail_invoice", max_retries=1_000, retry=BACKOFF)
def mail_invoice(payment: str) -> None:
    """Each turn of the loop has its own key, so each recipient gets one mail."""
    for recipient in RECIPIENTS:
        tq.current().step("mail", mail, recipient, payment)


def mail(recipient: str, subject: str) -> None:
    vendor.mail(recipient, subject, tq.current().idempotency_key)


def wait_for_review(document_id: UUID) -> tuple[Status, str | None]:
    """A signal from the dashboard, REST or tq-admin is plain JSON, so skip the invalid reviews."""
    review_by = set_deadline(document_id)
    while True:
        try:
            signal, value = tq.current().select("decision", ["review", "extend"], timeout=review_by)
        except TimeoutError:
            return Status.EXPIRED, None
        if signal == "extend":
            review_by = set_deadline(document_id)
            continue
        with suppress(ValidationError):
            review = Review.model_validate(value)
            return Status.PUBLISHED if review.is_approved else Status.REJECTED, review.reviewer


def set_deadline(document_id: UUID) -> datetime:
    ctx = tq.current()
    review_by = ctx.step("set deadline", lambda: datetime.now(UTC) + REVIEW_PERIOD)
    ctx.step("save deadline", save_deadline, document_id, ctx.restarts, review_by)
    return review_by


def finish(document_id: UUID, outcome: Status, reviewer: str | None = None) -> Status:
    ctx = tq.current()
    status = ctx.step("close", database.close, document_id, ctx.restarts, outcome, reviewer)
    if status is not Status.PUBLISHED:
        ctx.call("refund", refund.si(document_id, ctx.restarts))
    return status


def measure_pages(document_id: UUID) -> list[int]:
    """Return nothing for a document that was cancelled while its task was in the outbox."""
    document = database.load(document_id)
    return [len(page) for page in document.pages] if document.status in OPEN else []


def save_draft(document_id: UUID, restarts: int, processor: str, preview: int) -> None:
    index = defaultdict(list)
    with Session() as session:
        for page in session.scalars(select(Analysis).filter_by(document_id=document_id).order_by("number")):
            for keyword in page.keywords:
                index[keyword].append(page.number)
    database.update_if_open(
        document_id, restarts, processor=processor, index=dict(sorted(index.items())), preview=preview
    )


def save_deadline(document_id: UUID, restarts: int, review_by: datetime) -> None:
    database.update_if_open(document_id, restarts, status=Status.IN_REVIEW, review_by=review_by)


@app.task(
    name="documents.analyze",
    rate=[
        tq.Rate(f"{vendor.ANALYSES_PER_SECOND}/s", name="vendor"),
        tq.Rate(
            f"{vendor.CHARACTERS_PER_SECOND}/s", name="characters", cost="{size}", burst=CHARACTERS_BURST
        ),
    ],
    concurrency=tq.Concurrency(vendor.ANALYSES_PER_TENANT, key="{tenant}"),
    breaker=BREAKER,
    fair_by="{tenant}",
    max_retries=10,
    retry=BACKOFF,
)
def analyze(tenant: str, document_id: UUID, number: int, size: int) -> Page | None:
    """Return None for an unreadable page.

    The limits are here, because on `process` every wake would count as a start.
    """
    text = database.load(document_id).pages[number - 1]
    try:
        return Page(document_id, number, *vendor.analyze(tenant, text))
    except vendor.Throttled as error:
        raise tq.Snooze(error.args[0], pause="vendor") from None
    except vendor.Unreadable:
        return None


@app.batch(name="documents.save_pages", size=100, wait="300ms", max_retries=10, retry=BACKOFF)
def save_pages(pages: list[Page | None]) -> list[bool]:
    """Save the pages of many documents in one transaction, and return whether each was readable.

    A repeated page replaces its row.
    """
    if readable := [page for page in pages if page is not None]:
        keys = [(page.document_id, page.number) for page in readable]
        with Session.begin() as session:
            session.execute(delete(Analysis).where(tuple_(Analysis.document_id, Analysis.number).in_(keys)))
            session.execute(insert(Analysis), [asdict(page) for page in readable])
    return [page is not None for page in pages]


@app.task(name="documents.create_preview", max_retries=10, retry=BACKOFF)
def create_preview(document_id: UUID) -> int:
    """A failed attempt may leave a preview behind, but nobody learns its id."""
    return vendor.create_preview(database.load(document_id).pages)


@app.task(name="documents.delete_preview", max_retries=1_000, retry=BACKOFF)
def delete_preview(preview: int) -> None:
    vendor.delete_preview(preview)


@app.task(name="documents.refund", max_retries=1_000, retry=BACKOFF)
def refund(document_id: UUID, restarts: int) -> None:
    """Close the document first, so that it cannot be published afterwards.

    A cancel can arrive just after the document was published. The charge then stands.
    """
    if database.close(document_id, restarts, Status.ABORTED) is not Status.PUBLISHED:
        for processor in vendor.PROCESSORS:
            vendor.refund(processor, payment_key(document_id, restarts))


@app.task(
    name="documents.summarize", fair_by="{tenant}", max_retries=10, retry=BACKOFF, on_exhausted="dead_letter"
)
def summarize(tenant: str, document_id: UUID) -> None:
    """Stream the summary page by page, until a reader has had enough.

    It has nothing to compensate, and its readers must learn of a failure, so a failure does not park it.
    """
    ctx = tq.current()
    count = ctx.step("count pages", lambda: min(len(database.load(document_id).pages), SUMMARY_PAGES_MAX))
    for number in range(1, count + 1):
        if ctx.poll_signal("stop", default=False):
            return
        ctx.progress((number - 1) / count, f"page {number} of {count}")
        ctx.call("page", summarize_page.s(tenant, document_id, number), stream=True)


@app.task(name="documents.summarize_page", fair_by="{tenant}", max_retries=10, retry=BACKOFF)
def summarize_page(tenant: str, document_id: UUID, number: int) -> None:
    """Emit the text as the vendor writes it. A retry asks again for this page only."""
    ctx = tq.current()
    ctx.emit(f"Page {number}: ")
    for piece in vendor.summarize(database.load(document_id).pages[number - 1]):
        ctx.emit(piece)
    ctx.emit("\n")


@app.task(name="documents.translate", unique="{document_id}", on_exhausted="dead_letter")
async def translate(document_id: UUID) -> bool:
    """Translate all pages, which may add up to 100 MB. Return False if the signal "stop" comes first."""
    ctx = tq.current()
    count = await ctx.astep("count pages", lambda: len(database.load(document_id).pages))
    pages = tq.group((translate_page.s(document_id, n + 1) for n in range(count)), return_exceptions=True)
    work = asyncio.create_task(ctx.acall("pages", pages | save_translation.s(document_id)))
    stop = asyncio.create_task(ctx.await_signal("stop"))
    done, pending = await asyncio.wait([work, stop], return_when=asyncio.FIRST_COMPLETED)
    for branch in pending:
        branch.cancel()  # cancelling the call cancels the pages that are left
    await asyncio.gather(*done)  # raises the call's failure
    return work in done


@app.task(name="documents.translate_page", no_retry_on=vendor.Unreadable, max_retries=10, retry=BACKOFF)
def translate_page(document_id: UUID, number: int) -> str:
    return vendor.translate(database.load(document_id).pages[number - 1])


@app.task(name="documents.save_translation", max_retries=10, retry=BACKOFF)
def save_translation(results: list[str | tq.TaskFailed], document_id: UUID) -> None:
    """Leave out the unreadable pages. Any other failure may be a bug, and fails the translation."""
    for result in results:
        if isinstance(result, tq.TaskFailed) and not isinstance(result, vendor.Unreadable):
            raise tq.Fatal("a page was not translated") from result
    pages = [result if isinstance(result, str) else None for result in results]
    with Session.begin() as session:
        session.merge(Translation(document_id=document_id, pages=pages))


@app.cron("0 2 * * *", name="documents.digest", missed="all", retry=BACKOFF)
def digest() -> None:
    """Count what was published on the day before the due time, however late this runs."""
    due_at = tq.current().scheduled_at or datetime.now(UTC)
    end = datetime.combine(due_at.astimezone(UTC), time.min, UTC)
    start = end - timedelta(days=1)
    counts = (
        select(Document.tenant, func.count().label("total"))
        .where(Document.status == Status.PUBLISHED, Document.closed_at >= start, Document.closed_at < end)
        .group_by(Document.tenant)
    )
    with Session.begin() as session:
        published = {row.tenant: row.total for row in session.execute(counts)}
        session.merge(Digest(due_at=due_at, day=start.date(), published=published))
