"""tq's App, which stores each result."""

import os

from benchmarks.large import workload
from benchmarks.large.workload import ADDRESS_VARIABLE, Order
from tq import App

BATCH = 50

app = App(os.environ[ADDRESS_VARIABLE])
echo = app.task(name="echo")(workload.echo)


def send(order: Order) -> None:
    echo.send(order)


def send_many(orders: list[Order]) -> None:
    for start in range(0, len(orders), BATCH):
        echo.send_many([(order,) for order in orders[start : start + BATCH]])
