"""Tasks with every option that `tq-admin typescript` writes out."""

from dataclasses import dataclass
from uuid import UUID

import tq

app = tq.App()


@dataclass
class Order:
    id: UUID
    shop: int = 7


@app.task(
    name="everything",
    queue="limited",
    priority="high",
    max_retries=9,
    timeout="90s",
    retry=tq.Retry(delays=[1, "2m"], jitter=0),
    result_ttl="2d",
    concurrency=[tq.Concurrency(5, name="all"), tq.Concurrency(1, key="{order.id}", ordered=True)],
    rate=[
        tq.Rate("100/m", key="{tenant}", burst=10, cost="{tokens}"),
        tq.Rate("5/10s", name="vendor", cost=0.5),
    ],
    fair_by="{tenant}/{order.shop}",
    breaker=tq.Breaker(3, "30s", key="{{{tenant}}}"),
    debounce=tq.Debounce("1h", key="{order.id}", max_wait="2h"),
)
def everything(order: Order, tokens: float, tenant: str = "acme") -> None: ...


@app.task(name="once", queue="limited", unique="{tenant}:{n}", unique_ttl="1h")
def once(tenant: str, n: int) -> None: ...


@app.task(name="hourly", rate=tq.Rate("1/h", key="{tenant}"))
def hourly(tenant: str) -> None: ...


@app.handler("reverse")
def reverse(payload):
    return payload[::-1]


@app.batch(name="double", wait="1ms")
def double(orders: list[Order]) -> list[int]:
    return [2 * order.shop for order in orders]
