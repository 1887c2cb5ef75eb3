"""The shop's tasks: `tq-worker examples.fastapi_shop.tasks:app --dev`."""

import logging
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel
from sqlalchemy.exc import NoResultFound

from examples.fastapi_shop.database import Order, Session
from tq import App

app = App(send_timeout="10s")
log = logging.getLogger(__name__)


class Invoice(BaseModel):
    order_id: UUID
    total: Decimal
    issued_on: date


@app.task(name="shop.create_invoice", no_retry_on=NoResultFound)
def create_invoice(order_id: UUID) -> Invoice:
    """Idempotent: a second attempt returns the same invoice."""
    with Session.begin() as session:
        order = session.get_one(Order, order_id, with_for_update=True)
        if order.invoiced_on is None:
            order.invoiced_on = datetime.now(UTC).date()
            log.info("invoiced order %s", order_id)
        return Invoice(order_id=order_id, total=Decimal(order.cents).scaleb(-2), issued_on=order.invoiced_on)
