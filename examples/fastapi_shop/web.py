"""The shop's API: `uvicorn examples.fastapi_shop.web:api`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from uuid import UUID

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, PositiveInt
from sqlalchemy.exc import IntegrityError

from examples.fastapi_shop.database import Base, Order, Session, engine
from examples.fastapi_shop.tasks import Invoice, app, create_invoice
from tq import BrokerUnavailable, OutcomeUnknown, QueueFull, TaskNotFound


class NewOrder(BaseModel):
    email: str
    cents: PositiveInt


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    Base.metadata.create_all(engine)
    yield
    app.close()
    await app.aclose()


api = FastAPI(lifespan=lifespan)


@api.put("/orders/{order_id}", status_code=202)
def place_order(order_id: UUID, order: NewOrder) -> None:
    """Safe to repeat: the order's id is both the primary key and the task id."""
    with suppress(IntegrityError), Session.begin() as session:
        session.add(Order(id=order_id, email=order.email, cents=order.cents))
    # Send after the commit, or the worker might not see the row.
    try:
        create_invoice.options(task_id=order_id).send(order_id)
    except (BrokerUnavailable, OutcomeUnknown, QueueFull) as error:
        raise HTTPException(503, "the order is not queued yet; repeat the request") from error


@api.get("/orders/{order_id}/invoice")
async def get_invoice(order_id: UUID) -> Invoice:
    try:
        invoice: Invoice = await app.handle(str(order_id)).aresult(timeout="20s")
    except TaskNotFound:
        raise HTTPException(404, "no such order") from None
    except TimeoutError:
        raise HTTPException(504, "the invoice is not ready yet") from None
    return invoice
