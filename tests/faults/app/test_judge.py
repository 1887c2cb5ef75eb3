"""The judge accepts a correct history, and names each way in which one can be wrong."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from examples.document_pipeline.database import Analysis, Document, Status
from examples.document_pipeline.fake_vendor import Entry
from tests.faults.app.judge import (
    DIGEST_INTERVAL,
    RETRIED,
    History,
    Lost,
    Order,
    count_evidence,
    find_violations,
)
from tests.faults.app.limits import TENANTS

ID = UUID(int=1)
DEADLINE = datetime(2030, 1, 1, 12, tzinfo=UTC)
SECOND = timedelta(seconds=1)
CHARGE, REFUND = ("charged", "primary"), ("refunded", "primary")
DECLINE, FALLBACK = ("declined", "primary"), ("charged", "backup")
DELETION = Entry(9, "/deletions", 0, "deleted", preview=7)
PAGE_1, PAGE_2 = "Page 1: alpha \n", "Page 2: omega \n"


def history_of(status, *payments, document=(), after_restart=(), others=(), **order):
    """One document of two pages. A payment is an outcome, a processor and optionally an amount."""
    columns = {"processor": "primary", "index": {"alpha": [1]}, "review_by": DEADLINE, "closed_at": DEADLINE}
    columns["restarts"] = int(bool(after_restart))
    return History(
        orders=[Order(ID, "acme", **{"pages": ["alpha", ""], "is_accepted": True, **order})],
        documents={ID: Document(id=ID, status=Status(status), **{**columns, **dict(document)})},
        ledger=[
            Entry(receipt, "/charges", 0, outcome, 0, "", processor, f"{ID}/{restarts}", *(cents or [50]))
            for restarts, run in enumerate((payments, after_restart))
            for receipt, (outcome, processor, *cents) in enumerate(run)
        ]
        + list(others),
    )


def restarted(status, *payments, **options):
    return history_of(status, *payments, is_approved=True, is_cancelled=True, is_restarted=True, **options)


def with_a_summary(text, *arrivals, stopped_at=None):
    words = ["alpha", "omega"]
    requests = [Entry(9, "/summaries", at, excerpt=word) for at, word in zip(arrivals, words, strict=False)]
    stop = {} if stopped_at is None else {"is_summary_stopped": True, "summary_stopped_at": stopped_at}
    options = {"is_cancelled": True, "document": {"index": None}, "others": requests, **stop}
    return history_of("aborted", pages=words, summary=text, **options)


def with_analyses(intervals, tenants=TENANTS, accepted=None, characters=5):
    """A correct history, plus an analysis for each (arrived, replied). The tenants take turns."""
    history = history_of("published", CHARGE, is_approved=True)
    analyses = [
        Entry(
            100 + number,
            "/analyses",
            arrived,
            "analyzed",
            replied,
            tenants[number % len(tenants)],
            excerpt="alpha",
            characters=characters,
        )
        for number, (arrived, replied) in enumerate(intervals)
    ]
    history.ledger += analyses
    history.analyses = [saved(entry.receipt) for entry in analyses[:accepted]]
    return history


def saved(receipt):
    return Analysis(document_id=ID, number=1, receipt=receipt, keywords=["alpha"])


def with_calls(*calls):
    """A call is its arrival, its page and its outcome. A 429 asks for five seconds."""
    return History(
        orders=[Order(ID, "acme", ["alpha", "omega"])],
        ledger=[
            Entry(n, "/analyses", arrived, outcome, excerpt=page, retry_after=5 * (outcome == "overloaded"))
            for n, (arrived, page, outcome) in enumerate(calls)
        ],
    )


def with_a_429(*others, repeated):
    calls = [(arrived, "omega", "analyzed") for arrived in others]
    return with_calls((0, "alpha", "overloaded"), *calls, (repeated, "alpha", "analyzed"))


def with_an_outage(*arrivals):
    return with_calls(*((arrived, "alpha", "down") for arrived in arrivals))


def with_digests(*times):
    return History(first_digest_at=DEADLINE, digests=set(times))


def evenly(per_second, count, start=0.0):
    return [(start + number / per_second, start + number / per_second + 0.01) for number in range(count)]


CORRECT = {
    "published": history_of("published", CHARGE, ("already charged", "primary"), is_approved=True),
    "fallback": history_of(
        "published", DECLINE, FALLBACK, is_approved=True, document={"processor": "backup"}
    ),
    "cancelled too late": history_of("published", CHARGE, is_approved=True, is_cancelled=True),
    "cancelled before the charge": history_of("aborted", is_cancelled=True, document={"index": None}),
    "unreadable": history_of("aborted", CHARGE, REFUND, pages=["", ""], document={"index": None}),
    "rejected": history_of("rejected", CHARGE, REFUND, is_approved=False),
    "reviewed too late": history_of("expired", CHARGE, REFUND, is_approved=True, reviewed_at=DEADLINE),
    "declined": history_of("declined", DECLINE, ("declined", "backup")),
    "extended": history_of("expired", CHARGE, REFUND, extended_from=DEADLINE - SECOND),
    "restarted": restarted("published", CHARGE, REFUND, after_restart=[CHARGE]),
    "preview deleted": history_of("expired", CHARGE, REFUND, document={"preview": 7}, others=[DELETION]),
    "summarized": with_a_summary(PAGE_1 + PAGE_2, 1, 2),
    "stopped before a page reached the vendor": with_a_summary(PAGE_1, 1, stopped_at=0.5),
    "at the rate": with_analyses(evenly(10, 1_000)),
    "six delayed requests arrive together": with_analyses([(5, 5.001)] * 6 + evenly(10, 100, start=5.002)),
    "the request of a killed worker overlaps": with_analyses([(0, 1)] * 3, ["acme"], accepted=2),
    "at the rate of characters": with_analyses(evenly(2.5, 100), characters=4_000),
    "running calls arrive during a pause": with_a_429(1, 2, 3, 4, 4.5, repeated=5),
    "a pause begins late": with_a_429(*range(1, 20), repeated=24),
    "probes": with_an_outage(*[0] * 8, *range(3, 300, 3)),
    "the nightly digest is among the others": with_digests(DEADLINE, DEADLINE.replace(hour=2)),
}
WRONG = {
    "charged 2 times": history_of("published", DECLINE, FALLBACK, CHARGE, is_approved=True),
    "was charged 2 times": history_of(
        "rejected", CHARGE, FALLBACK, REFUND, ("refunded", "backup"), is_approved=False
    ),
    "has 2 pages and was charged": history_of("published", (*CHARGE, 75), is_approved=True),
    "is published and was refunded": history_of("published", CHARGE, REFUND, is_approved=True),
    "published without a charge": history_of("published", DECLINE, is_approved=True),
    "without a charge by its processor": history_of("published", FALLBACK, is_approved=True),
    "not refunded": history_of("aborted", CHARGE, is_cancelled=True),
    "and not refunded": history_of("rejected", CHARGE, (*REFUND, 25), is_approved=False),
    "has not ended": history_of("in_review", CHARGE),
    "was aborted before": history_of("published", CHARGE, is_approved=True, told=Status.ABORTED),
    "has the index": history_of("published", CHARGE, is_approved=True, pages=["alpha", "omega"]),
    "had no such review": history_of("published", CHARGE),
    "(rejected) had no such review": history_of("rejected", CHARGE, REFUND, is_approved=True),
    "neither cancelled nor unreadable": history_of("aborted", CHARGE, REFUND),
    "not declined by both": history_of("declined", DECLINE),
    "before its deadline": history_of("expired", CHARGE, REFUND, document={"closed_at": DEADLINE - SECOND}),
    "was reviewed in time": history_of("expired", CHARGE, REFUND, reviewed_at=DEADLINE - SECOND),
    "was extended in time": history_of("expired", CHARGE, REFUND, extended_from=DEADLINE),
    "50)] and not refunded": restarted("published", CHARGE, after_restart=[CHARGE]),
    "has 0 restarts": restarted("published", CHARGE),
    "was neither cancelled": restarted("aborted", CHARGE, REFUND, after_restart=[CHARGE, REFUND]),
    "has the previews [0]": history_of("expired", CHARGE, REFUND, document={"preview": 0}, others=[DELETION]),
    "has the previews [6]": history_of("expired", CHARGE, REFUND, previews={6, 7}, others=[DELETION]),
    "has the summary": with_a_summary(PAGE_1),
    "has the summary 'Page 1: alpha Page 1": with_a_summary("Page 1: alpha " + PAGE_1, stopped_at=1),
    "2 pages summarized after the stop": with_a_summary(PAGE_1 + PAGE_2, 1, 2, stopped_at=0.5),
    "not in the database": History(orders=[Order(ID, "acme", ["alpha"], is_accepted=True)]),
    "nobody uploaded": History(ledger=history_of("published", CHARGE).ledger),
    "throttled 1 requests": History(ledger=[Entry(0, "/analyses", 0, "throttled")]),
    "acme ran 3 analyses at once": with_analyses([(0, 1), (0.2, 1), (0.9, 2)], ["acme"]),
    "exceeded the rate": with_analyses(evenly(11, 100)),
    "analyses exceeded the rate": with_analyses(evenly(1, 60) + evenly(50, 12, start=60)),
    "characters exceeded the rate": with_analyses(evenly(3, 100), characters=4_000),
    "paused 4.0 of 5 s": with_a_429(repeated=4),
    "paused 3.0 of 5 s": with_a_429(*(n / 2 for n in range(1, 20)), repeated=10),
    "an outage got 100 calls": with_an_outage(*range(0, 200, 2)),
    "1 workers opened 2 clients": History(ledger=[Entry(0, "/analyses", 0, client=name) for name in "ab"]),
    "has another's receipt": History(orders=[Order(ID, "acme", ["alpha"])], analyses=[saved(7)]),
    "1 due times have no digest": with_digests(DEADLINE, DEADLINE + 2 * DIGEST_INTERVAL),
    "at which none was due": with_digests(DEADLINE, DEADLINE + DIGEST_INTERVAL / 2),
}


@pytest.mark.parametrize("case", CORRECT)
def test_a_correct_history_has_no_violation(case):
    assert find_violations(CORRECT[case]) == []


@pytest.mark.parametrize("text", WRONG)
def test_a_wrong_history_has_its_violation(text):
    (violation,) = find_violations(WRONG[text])

    assert text in violation


@pytest.mark.parametrize("case", ["published", "rejected", "reviewed too late", "restarted"])
def test_a_retried_document_ends_as_its_customer_decides(case):
    history = replace(CORRECT[case], retried={ID})

    assert find_violations(history) == []
    assert count_evidence(history)[RETRIED] == (case == "published")


def test_a_refund_after_a_bad_deploy_is_a_violation_and_no_evidence():
    history = replace(history_of("aborted", CHARGE, REFUND, is_approved=True), retried={ID})

    assert any("refunded because of a bad deploy" in each for each in find_violations(history))
    assert count_evidence(history)[RETRIED] == 0


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("charged 2 times", Lost(receipts={0, 1}), Lost(receipts={0, 2})),
        ("not refunded", Lost(receipts={0}), Lost(receipts={1})),
        ("has the previews [0]", Lost(previews={0}), Lost(receipts={0}, previews={1})),
    ],
)
def test_a_restore_excuses_only_the_effects_that_it_has_lost(text, inside, outside):
    assert find_violations(replace(WRONG[text], lost=inside)) == []
    assert len(find_violations(replace(WRONG[text], lost=outside))) == 1


def test_an_idle_run_has_no_evidence():
    assert set(count_evidence(History()).values()) == {0}


def test_evidence_counts_only_what_happened():
    found = {name for name, times in count_evidence(CORRECT["fallback"]).items() if times}

    assert found == {
        "documents published",
        "published after a fallback to the backup processor",
        "published without an unreadable page",
    }
