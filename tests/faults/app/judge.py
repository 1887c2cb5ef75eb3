"""Judge a run by the vendor's ledger, the application's database and what its customers did.

No rule assumes that a request is fast, so a slow machine cannot make a correct run fail.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, time, timedelta
from uuid import UUID

from examples.document_pipeline.database import OPEN, Analysis, Document, Sale, Status
from examples.document_pipeline.fake_vendor import Entry
from examples.document_pipeline.tasks import CENTS_PER_PAGE, payment_key
from examples.document_pipeline.vendor import BACKUP, PROCESSORS
from tests.faults.app import limits

DIGEST_INTERVAL = timedelta(seconds=2)
NIGHTLY_DIGEST = time(2)
CLOCK_TOLERANCE = timedelta(milliseconds=100)
"""All processes share one clock, but tq rounds it and reads it once per batch."""
RETRIED = "published without a refund after a typo below the wait, a rollback and a retry"


@dataclass
class Order:
    """What a customer did with a document. A request counts from when it is sent, as it may take effect."""

    id: UUID
    tenant: str
    pages: list[str]
    is_accepted: bool = False
    is_approved: bool | None = None
    reviewed_at: datetime | None = None
    """When the review was acknowledged."""
    is_cancelled: bool = False
    will_be_cancelled: bool = False
    """Known from the start, so that a late cancel withdraws no evidence that the campaign has counted."""
    told: Status | None = None
    """The final status that the service reported to the customer."""
    previews: set[int] = field(default_factory=set)
    """Those that the service has shown."""
    extended_from: datetime | None = None
    """A deadline before which an extension was acknowledged."""
    is_restarted: bool = False
    """An operator has restarted its task after the cancel. Nobody cancels it again."""
    summary: str | None = None
    """What a reader has at the end who discards at each marker."""
    is_summary_stopped: bool = False
    summary_stopped_at: float = math.inf
    """When the stop was acknowledged, by the vendor's clock."""

    @property
    def index(self) -> dict[str, list[int]]:
        """Each page is blank or one word that no other page has, padded with spaces."""
        return {page.strip(): [number] for number, page in enumerate(self.pages, 1) if page}


@dataclass
class Lost:
    """What the application did in the periods that restores have lost. tq has forgotten these effects.

    So a charge among `receipts` may be followed by one at the other processor, or stay without a refund. A
    preview that a draft got in such a period may never be deleted. Every other rule holds as usual.
    """

    receipts: set[int] = field(default_factory=set)
    previews: set[int] = field(default_factory=set)


@dataclass
class History:
    """`audited` has each document's status when a patch of the newest release was false for it.

    `batch_sizes` has the number of `analyses` that each transaction wrote.
    `retried` has the documents that a typo below the wait has parked, and an operator has retried.
    """

    orders: list[Order] = field(default_factory=list)
    ledger: list[Entry] = field(default_factory=list)
    documents: dict[UUID, Document] = field(default_factory=dict)
    analyses: list[Analysis] = field(default_factory=list)
    batch_sizes: list[int] = field(default_factory=list)
    workers_started: int = 1
    digest_interval: timedelta = DIGEST_INTERVAL
    first_digest_at: datetime | None = None
    digests: set[datetime] = field(default_factory=set)
    audited: list[Status] = field(default_factory=list)
    retried: set[UUID] = field(default_factory=set)
    lost: Lost = field(default_factory=Lost)
    sales: list[Sale] = field(default_factory=list)


def find_violations(history: History) -> list[str]:
    payments = _payments(history)
    deleted = {entry.preview for entry in _having("deleted", history.ledger)}
    summaries = {e.excerpt.strip(): e.arrived for e in reversed(history.ledger) if e.path == "/summaries"}
    found = []
    for order in history.orders:
        entries = payments.pop(str(order.id), [])
        if (document := history.documents.get(order.id)) is not None:
            problems = [*_check_money(order, document, entries, history.lost)]
            problems += _check_outcome(order, document, entries)
            if order.id in history.retried:
                problems += _check_retried(order, document, entries)
            problems += _check_summary(order, summaries)
            if left := (order.previews | {document.preview}) - deleted - history.lost.previews - {None}:
                problems.append(f"still has the previews {sorted(left)}")
            found += [f"document {order.id} ({document.status}) {problem}" for problem in problems]
        elif order.is_accepted or entries:
            found.append(f"document {order.id} is not in the database")
    found += [f"the ledger has payments for {key}, which nobody uploaded" for key in payments]
    return [*found, *_check_saved_pages(history), *_check_vendor(history), *_check_digests(history)]


def count_evidence(history: History) -> dict[str, int]:
    """Count the situations that the rules are about. A run in which one is missing proves too little."""
    payments = _payments(history)
    broken_off = {entry.excerpt.strip() for entry in _having("broken off", history.ledger)}
    seen = Counter[str]()
    for order in history.orders:
        if (document := history.documents.get(order.id)) is None:
            continue
        seen[document.status] += 1
        seen["stopped"] += order.summary is not None and order.summary.count("\n") < len(order.pages)
        seen["broken off"] += not broken_off.isdisjoint((order.summary or "").split())
        seen["preview"] += document.status == Status.ABORTED and document.preview is not None
        if document.status == Status.PUBLISHED:
            seen["fallback"] += document.processor == BACKUP
            seen["partial"] += not all(order.pages)
            seen["extended"] += order.extended_from is not None and document.closed_at > order.extended_from
            seen["retried"] += order.id in history.retried and not _having(
                "refunded", payments[str(order.id)]
            )
            seen["restarted"] += order.is_restarted and bool(_having("refunded", payments[str(order.id)]))
        elif document.status == Status.ABORTED and _having("refunded", payments[str(order.id)]):
            seen["cancelled" if order.is_cancelled else "failed"] += 1
    largest_batch = max(history.batch_sizes, default=0)
    return {
        "documents published": seen[Status.PUBLISHED],
        "published after a fallback to the backup processor": seen["fallback"],
        "published without an unreadable page": seen["partial"],
        "published after the first deadline, with an extension": seen["extended"],
        "published after a refund and a restart": seen["restarted"],
        RETRIED: seen["retried"],
        "rejected": seen[Status.REJECTED],
        "not reviewed in time": seen[Status.EXPIRED],
        "declined by both processors": seen[Status.DECLINED],
        "refunded after a cancel": seen["cancelled"],
        "refunded after a failure": seen["failed"],
        "previews deleted by a compensation": seen["preview"],
        "summaries with a page that broke off": seen["broken off"],
        "summaries that a reader stopped": seen["stopped"],
        "charges that were repeated with their key": len(_having("already charged", history.ledger)),
        "mails that were repeated with their key": len(_having("already mailed", history.ledger)),
        "sales recorded": len(history.sales),
        "drafts that a newer release resumed": history.audited.count(Status.IN_REVIEW),
        **limits.count_evidence(_accepted_analyses(history), _uncancelled_analyses(history)),
        "most pages saved by one transaction, if several": largest_batch if largest_batch > 1 else 0,
        "digests": len(history.digests),
    }


def count_staging_evidence(production: History, staging: History) -> dict[str, int]:
    """The other rules judge each side, and fail if one has taken or replaced the other's tasks."""
    twins = [staging.documents[each] for each in staging.documents.keys() & production.documents.keys()]
    pauses = [
        (each.replied or math.inf, each.arrived + each.retry_after)
        for each in production.ledger
        if each.retry_after
    ]
    return {
        "documents published in staging under an id that production has": sum(
            document.status == Status.PUBLISHED for document in twins
        ),
        "analyses in staging while production was paused": sum(
            any(start < entry.arrived < end for start, end in pauses)
            for entry in staging.ledger
            if entry.tenant
        ),
        "digests in staging": len(staging.digests),
    }


def _check_money(order: Order, document: Document, entries: Sequence[Entry], lost: Lost) -> Iterator[str]:
    """Each restart has a key of its own. Only the last run can keep its charge."""
    last_key = payment_key(order.id, document.restarts)
    for key in sorted({last_key, *(entry.key for entry in entries)}):
        status = document.status if key == last_key else Status.ABORTED
        yield from _check_key(order, document, status, [entry for entry in entries if entry.key == key], lost)


def _check_key(
    order: Order, document: Document, status: Status, entries: Sequence[Entry], lost: Lost
) -> Iterator[str]:
    charges, refunds = _having("charged", entries), _having("refunded", entries)
    charged = [(entry.processor, entry.cents) for entry in charges]
    refunded = [(entry.processor, entry.cents) for entry in refunds]
    forgotten = [(entry.processor, entry.cents) for entry in charges if entry.receipt in lost.receipts]
    if sum(entry.receipt not in lost.receipts for entry in charges[:-1]):
        yield f"was charged {len(charges)} times: {charged}"
    if any(entry.cents != len(order.pages) * CENTS_PER_PAGE for entry in charges):
        yield f"has {len(order.pages)} pages and was charged {charged}"
    if status == Status.PUBLISHED:
        if refunds:
            yield "is published and was refunded"
        if document.processor not in [entry.processor for entry in charges]:
            yield f"is published without a charge by its processor, {document.processor}"
    elif status not in OPEN and Counter(charged) - Counter(forgotten) - Counter(refunded):
        yield f"was charged {charged} and not refunded"


def _check_outcome(order: Order, document: Document, entries: Sequence[Entry]) -> Iterator[str]:
    """Every outcome needs a cause, or refunding everything would pass."""
    status = document.status
    if status in OPEN:
        yield "has not ended"
    if order.told not in (None, status):
        yield f"was {order.told} before"
    if document.index not in (None, order.index) or (status == Status.PUBLISHED and not document.index):
        yield f"has the index {document.index} instead of {order.index}"
    if status in (Status.PUBLISHED, Status.REJECTED) and order.is_approved != (status == Status.PUBLISHED):
        yield "had no such review"
    if bool(document.restarts) != order.is_restarted:
        yield f"has {document.restarts} restarts"
    if status == Status.ABORTED and (order.is_restarted or not order.is_cancelled) and any(order.pages):
        yield "was neither cancelled nor unreadable"
    declines = [e for e in _having("declined", entries) if e.key == payment_key(order.id, document.restarts)]
    if status == Status.DECLINED and {e.processor for e in declines} != set(PROCESSORS):
        yield "was not declined by both processors"
    if status == Status.EXPIRED:
        if document.review_by is None or document.closed_at < document.review_by - CLOCK_TOLERANCE:
            yield "expired before its deadline"
        elif order.reviewed_at is not None and order.reviewed_at < document.review_by - CLOCK_TOLERANCE:
            yield "was reviewed in time"
        elif order.extended_from is not None and document.review_by <= order.extended_from:
            yield "was extended in time"


def _check_retried(order: Order, document: Document, entries: Sequence[Entry]) -> Iterator[str]:
    """A bad deploy is no cause for a refund. `_check_outcome` checks the causes that the status claims."""
    has_cause = order.is_cancelled or document.status in (Status.REJECTED, Status.EXPIRED)
    if _having("refunded", entries) and not has_cause:
        yield "was refunded because of a bad deploy"


def _check_summary(order: Order, first_requests: dict[str, float]) -> Iterator[str]:
    """`first_requests` has the time at which the vendor was first asked to summarize each word."""
    if order.summary is None:
        return
    lines = [f"Page {n}: {page and page.strip() + ' '}\n" for n, page in enumerate(order.pages, 1)]
    if order.summary != "".join(lines[: order.summary.count("\n") if order.is_summary_stopped else None]):
        yield f"has the summary {order.summary!r}"
    if (late := sum(first_requests.get(word, 0) > order.summary_stopped_at for word in order.index)) > 1:
        yield f"had {late} pages summarized after the stop"


def _check_vendor(history: History) -> Iterator[str]:
    if throttled := _having("throttled", history.ledger):
        yield f"the vendor throttled {len(throttled)} requests"
    if (clients := len({entry.client for entry in history.ledger})) > history.workers_started:
        yield f"{history.workers_started} workers opened {clients} clients"
    yield from limits.check_limits(_accepted_analyses(history))
    calls = _uncancelled_analyses(history)
    yield from limits.check_pauses(calls)
    yield from limits.check_outages(calls)


def _check_saved_pages(history: History) -> Iterator[str]:
    """A batch must not mix up its items."""
    orders = {order.id: order for order in history.orders}
    analyzed = {entry.receipt: entry.excerpt.strip() for entry in _having("analyzed", history.ledger)}
    for row in history.analyses:
        word = orders[row.document_id].pages[row.number - 1].strip()
        if (analyzed.get(row.receipt), row.keywords) != (word, [word]):
            yield f"page {row.number} of {row.document_id} has another's receipt or keywords"


def _check_digests(history: History) -> Iterator[str]:
    if (first := history.first_digest_at) is None:
        return
    interval = history.digest_interval
    due = {each for each in history.digests if each >= first and not (each - first) % interval}
    if strays := [each for each in history.digests - due if each.time() != NIGHTLY_DIGEST]:
        yield f"{len(strays)} digests have a time at which none was due, such as {min(strays)}"
    if due and (missing := (max(due) - first) // interval + 1 - len(due)):
        yield f"{missing} due times have no digest"


def _accepted_analyses(history: History) -> list[Entry]:
    """The analyses whose results reached the database, in order of arrival.

    Their attempts held a lease throughout. The request of a killed or cancelled attempt can still be running
    at the vendor when tq rightly gives its place to another.
    """
    receipts = {row.receipt for row in history.analyses}
    return [entry for entry in history.ledger if entry.receipt in receipts]


def _uncancelled_analyses(history: History) -> list[Entry]:
    """Calls for readable pages of documents that nobody cancelled: their outcomes reach the broker."""
    orders = (order for order in history.orders if not (order.is_cancelled or order.will_be_cancelled))
    words = {word for order in orders for word in order.index}
    return [entry for entry in history.ledger if entry.path == "/analyses" and entry.excerpt.strip() in words]


def _payments(history: History) -> defaultdict[str, list[Entry]]:
    payments = defaultdict(list)
    for entry in history.ledger:
        if entry.key:
            payments[entry.key.partition("/")[0]].append(entry)
    return payments


def _having(outcome: str, entries: Sequence[Entry]) -> list[Entry]:
    return [entry for entry in entries if entry.outcome == outcome]
