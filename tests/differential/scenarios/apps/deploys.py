"""A durable task that charges an order and waits, and may raise an error once it has been deployed again."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import tq
from tests.differential.journal import Journal

CHECKS_STOCK = False
"""A deploy that adds a step rewrites this line."""
RETRY_DELAY_S = 0.01


class OrderCancelled(Exception):
    pass


def create_error(kind: str) -> Exception:
    match kind:
        case "own class":
            return OrderCancelled("the customer has cancelled")
        case "TimeoutError":
            return TimeoutError("the order's own deadline has passed")
        case "AttributeError":
            return AttributeError("a typo")
        case "Fatal":
            return tq.Fatal("no such order")
        case "if_uncaught":
            return tq.if_uncaught(ValueError("the order is invalid"), tq.Fatal("no such order"))
    raise ValueError(f"unknown error {kind!r}")


class Order:
    """The functions of one scenario's tasks.

    refund: the task that compensates for the charge.
    """

    refund: Any

    def __init__(self, scenario: Any, journal: Journal) -> None:
        self._scenario = scenario
        self._journal = journal

    def run(self) -> None:
        context = tq.current()
        self._check("first line")
        context.step("charge", self.record, "charge")
        if self._scenario.has_compensation:
            context.compensate("refund", self.refund.si())
        self._check("between steps")
        if CHECKS_STOCK:
            context.step("check stock", self.record, "check stock")
        context.step("reserve", self.record, "reserve")
        self._journal.record("waiting", context.task_id)
        context.wait_for_signal("paid")
        self._check("after the wait")
        context.step("ship", self.record, "ship")

    async def async_run(self) -> None:
        context = tq.current()
        self._check("first line")
        await context.astep("charge", self._async_record, "charge")
        if self._scenario.has_compensation:
            await context.acompensate("refund", self.refund.si())
        self._check("between steps")
        if CHECKS_STOCK:
            await context.astep("check stock", self._async_record, "check stock")
        await context.astep("reserve", self._async_record, "reserve")
        self._journal.record("waiting", context.task_id)
        await context.await_signal("paid")
        self._check("after the wait")
        await context.astep("ship", self._async_record, "ship")

    def record(self, effect: str) -> None:
        self._journal.record("effect", effect)

    async def _async_record(self, effect: str) -> None:
        self.record(effect)

    def _check(self, place: str) -> None:
        is_faulty = self._scenario.error != "none" and self._scenario.place == place
        if is_faulty and self._journal.read("deployed"):
            raise create_error(self._scenario.error)


def register(app: tq.App, scenario: Any, journal: Journal) -> SimpleNamespace:
    name = scenario.name
    order = Order(scenario, journal)
    options: dict[str, Any] = {"queue": name, "max_retries": scenario.retries, "retry": [RETRY_DELAY_S]}
    if scenario.is_not_retried and scenario.error != "none":
        options["no_retry_on"] = (type(create_error(scenario.error)),)
    if scenario.is_ordered:
        options["concurrency"] = tq.Concurrency(1, name=name, ordered=True)

    @app.task(name=f"{name}-refund", queue=name)
    def refund() -> None:
        order.record("refund")

    @app.task(name=f"{name}-alert", queue=name)
    def alert(_task_id: str) -> None:
        order.record("on_error")

    @app.task(name=f"{name}-next", **options)
    def next_order() -> None:
        order.record("next task")

    order.refund = refund
    task = app.task(name=name, **options)(order.async_run if scenario.executor == "async" else order.run)
    return SimpleNamespace(order=task, alert=alert, next_order=next_order)
