"""An application whose work a release starts and this tree finishes. Runs on both."""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from ipaddress import ip_network
from pathlib import PurePosixPath
from typing import Any
from uuid import NAMESPACE_URL, UUID, uuid5
from zoneinfo import ZoneInfo

import tq
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import ManualClock


class Size(Enum):
    SMALL = "s"


@dataclass(frozen=True)
class Order:
    size: Size
    price: Decimal
    placed: datetime
    lines: tuple[int, ...]
    other: list[Any]


ORDER = Order(
    Size.SMALL,
    Decimal("19.90"),
    datetime(2026, 3, 29, 1, 30, tzinfo=ZoneInfo("Europe/Paris")),
    (1, 2),
    [date(2026, 1, 2), timedelta(days=1), UUID(int=7), {1, 2}, frozenset("a"), 2**70, 1j, Fraction(1, 3)]
    + [PurePosixPath("/a"), ip_network("10.0.0.0/8"), b"\xff"],
)


def task_id(prefix: str, name: str) -> str:
    return str(uuid5(NAMESPACE_URL, f"{prefix}/{name}"))


class Shop:
    """The application's tasks, and a worker that runs them on request. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.app = app = tq.App(address)
        self.calls: list[str] = []
        self.is_broken = False
        self._worker = remote_worker(address, clock)

        @app.task(name="echo", queue="shop")
        def echo(order: Order) -> Order:
            self.calls.append("echo")
            return order

        @app.task(name="double", queue="shop", max_retries=0)
        def double(number: int) -> int:
            self.calls.append(f"double {number}")
            if self.is_broken and number == 3:
                raise ValueError("broken")
            return 2 * number

        @app.task(name="total", queue="shop")
        def total(numbers: list[int]) -> int:
            return sum(numbers)

        @app.task(name="alert", queue="shop")
        def alert(failed_id: str) -> None:
            self.calls.append("alert")

        def charge() -> Order:
            self.calls.append("charge")
            return ORDER

        @app.task(name="fulfil", queue="shop")
        def fulfil() -> list[Any]:
            context = tq.current()
            order = context.step("charge", charge)
            label = context.call("label", double.s(10) | double.s())
            first = context.wait_for_signal("approved")
            context.sleep("cool off", "30m")
            return [order, label, first, context.wait_for_signal("approved", timeout="1d")]

        self._echo, self._fulfil = echo, fulfil
        self._sum_of_doubles = lambda: (tq.group(map(double.s, (2, 3))) | total.s()).on_error(alert.s())

    def __enter__(self) -> Shop:
        self._worker.serve(self.app)
        return self

    def __exit__(self, *_: object) -> None:
        self._worker.close()
        self.app.close()

    def start_work(self, prefix: str) -> None:
        """Leave a result, a waiting call, a failed workflow, and a sleeping task with an unread signal."""
        self.is_broken = True
        self._echo.options(task_id=task_id(prefix, "done")).send(ORDER)
        self._echo.options(task_id=task_id(prefix, "later"), delay="30m").send(ORDER)
        self._sum_of_doubles().options(task_id=task_id(prefix, "failed")).send()
        durable = self._fulfil.options(task_id=task_id(prefix, "durable")).send()
        self._worker.drain()
        for value in ("first", "second"):
            durable.signal("approved", value)
        self._worker.drain()

    def finish_work(self, prefix: str) -> dict[str, Any]:
        """Retry the failed workflow, run everything that is due and return the results."""
        self.app.handle(task_id(prefix, "failed")).retry()
        self._worker.drain()
        names = ("done", "later", "failed", "durable")
        return {name: self.app.handle(task_id(prefix, name)).result(timeout=30) for name in names}
