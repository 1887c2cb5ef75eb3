"""examples/document_pipeline, on the virtual clock."""

import pytest

from examples.document_pipeline.__main__ import main
from examples.document_pipeline.tasks import Review, analyze, app, process

DAY_MS = 86_400_000


@pytest.fixture
def document(tmp_path):
    path = tmp_path / "report.txt"
    path.write_text("broker queue\f" * 5 + "worker queue\f")
    return path


def test_pages_are_rate_limited_and_an_approved_index_is_published(tq_app, document, capsys):
    main(["start", str(document)])
    handle = app.handle(capsys.readouterr().out.strip())
    for analyzed in range(1, 7):
        tq_app.drain()
        assert len(tq_app.tasks(analyze, status="completed")) == analyzed
        tq_app.advance("200ms")
    assert "review" in handle.info().state_reason
    assert document.with_suffix(".draft").exists()

    main(["approve", handle.id])

    assert tq_app.finish(handle) == "published as report.index"
    assert document.with_suffix(".index").read_text().splitlines() == [
        "broker: 1, 2, 3, 4, 5",
        "queue: 1, 2, 3, 4, 5, 6",
        "worker: 6",
    ]


def test_a_rejected_draft_is_discarded(tq_app, document):
    handle = process.send(document)
    handle.signal("review", Review(is_approved=False, reviewer="ops"))

    assert tq_app.finish(handle) == "rejected by ops"
    assert list(document.parent.iterdir()) == [document]


def test_a_review_may_be_plain_json_and_an_invalid_one_is_skipped(tq_app, document):
    handle = process.send(document)
    for value in (None, "yes", {"is_approved": True, "reviewer": "ops"}):
        handle.signal("review", value)

    assert tq_app.finish(handle) == "published as report.index"


def test_a_draft_is_discarded_after_three_days(tq_app, document):
    started_ms = tq_app.clock.now_ms()

    assert tq_app.finish(process.send(document)) == "not reviewed in time"
    assert (tq_app.clock.now_ms() - started_ms) // DAY_MS == 3
    assert list(document.parent.iterdir()) == [document]
