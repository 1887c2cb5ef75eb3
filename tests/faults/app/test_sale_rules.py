"""The judge accepts the application's sales and mails, and notices when either safeguard is missing."""

from uuid import uuid4

import pytest
from sqlalchemy import select

import tq
from examples.document_pipeline import database
from tests.faults.app.judge import History
from tests.faults.app.sales import check_sales
from tests.support.document_pipeline import APPROVAL, fake, sqlite, start  # noqa: F401
from tq.app.context import TaskContext


@pytest.mark.parametrize(
    ("key", "problems"),
    [
        (TaskContext.idempotency_key, []),
        (property(lambda ctx: ctx.task_id), ["0 mails to the accountant"]),
        (
            property(lambda _: str(uuid4())),
            ["2 sales", "2 mails to the customer", "2 mails to the accountant"],
        ),
    ],
    ids=["tq's key", "one key for all steps", "a key for each attempt"],
)
def test_a_repeated_sale(tq_app, fake, monkeypatch, key, problems):  # noqa: F811
    monkeypatch.setattr(TaskContext, "idempotency_key", key)
    document_id, handle = start(review=APPROVAL)
    with monkeypatch.context() as bad_deploy, pytest.raises(tq.TaskFailed, match="is parked"):
        bad_deploy.delattr("examples.document_pipeline.tasks.create_preview")
        tq_app.finish(handle)

    handle.retry(from_step="record sale")
    tq_app.finish(handle)

    with database.Session() as session:
        sales = session.scalars(select(database.Sale)).all()
    history = History([], fake.ledger, {document_id: database.load(document_id)}, sales=sales)
    assert [each.partition(" has ")[2] for each in check_sales(history)] == problems
