"""The Python half of the example. `tq-admin typescript shop:app > tasks.ts` describes it to Node."""

from dataclasses import dataclass
from decimal import Decimal

import tq

app = tq.App()
PRICES = {"tea": Decimal("3.50"), "cake": Decimal("4.25")}


@dataclass
class Line:
    item: str
    count: int = 1


@app.task(queue="pricing", rate=tq.Rate("100/s", key="{customer}"))
def price(lines: list[Line], customer: str) -> Decimal:
    """Add up the lines of an order."""
    return sum((PRICES[line.item] * line.count for line in lines), Decimal())


@app.external(queue="orders")
def checkout(lines: list[Line], customer: str) -> str:  # type: ignore[empty-body]
    """Price an order, and confirm it once the customer has paid. `worker.ts` runs it."""
