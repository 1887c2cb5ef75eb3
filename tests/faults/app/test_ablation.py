"""Without the replay of failures, the judge finds a double charge. No fault is needed."""

import pytest

from examples.document_pipeline import database
from tests.faults.app.ablation import forget_failures
from tests.faults.app.judge import History, Order, find_violations
from tests.support.document_pipeline import APPROVAL, fake, sqlite, start  # noqa: F401

PAGES = ["alpha", "omega"]


@pytest.fixture
def judge_a_fallback(tq_app, fake):  # noqa: F811
    def run():
        fake.script.append("declined")
        document_id, handle = start(PAGES, APPROVAL)
        tq_app.finish(handle)
        order = Order(document_id, "acme", PAGES, is_accepted=True, is_approved=True)
        return find_violations(History([order], fake.ledger, {document_id: database.load(document_id)}))

    return run


def test_a_fallback_is_charged_once(judge_a_fallback):
    assert judge_a_fallback() == []


def test_a_fallback_is_charged_twice_if_failures_are_forgotten(judge_a_fallback, monkeypatch):
    forget_failures(monkeypatch.setattr)

    (violation,) = judge_a_fallback()

    assert violation.endswith("was charged 2 times: [('backup', 50), ('primary', 50)]")
