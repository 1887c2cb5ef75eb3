"""An application with 0.10.0's typed failures, cancelled calls and waits for other tasks."""

import asyncio
from contextlib import suppress
from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import ManualClock

NIGHTS = list(range(200))
"""So long that a step's fingerprint has only a sample of it."""


class CardDeclined(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(f"declined with {code}")
        self.code = code


class Hotel:
    """Tasks that a release starts and this tree ends. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.calls: list[str] = []
        self.worker = remote_worker(address, clock)
        self._address = address
        self._apps: list[tq.App] = []
        self._clock = clock
        self._prefix = ""

    def __enter__(self) -> Hotel:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        for app in self._apps:
            app.close()

    def serve(self, prefix: str) -> None:
        """Each call is a deploy."""
        self.app = tq.App(self._address)
        self.app.on_shutdown(self.app.aclose)
        self._apps.append(self.app)

        def task(function: Any) -> Any:
            name = f"{prefix}.hotel.{function.__name__}"
            return self.app.task(function, name=name, queue=f"{prefix}-{function.__name__}", max_retries=0)

        @task
        def charge(card: str) -> str:
            self.calls.append(f"charge {card}")
            if card == "expired":
                raise CardDeclined(54)
            return f"receipt of {card}"

        @task
        def refund(receipt: str) -> None:
            self.calls.append(f"refund {receipt}")

        @task
        def stay() -> list[Any]:
            context = tq.current()
            nights = context.step("count", len, NIGHTS)
            try:
                context.call("charge", charge.s("expired"))
            except CardDeclined as declined:
                return [nights, declined.code, context.wait_for_signal("paid")]
            return []

        @task
        def review(stay_id: str) -> Any:
            return tq.current().wait_for_result("stay", stay_id)

        @task
        async def book() -> bool:
            context = tq.current()
            paying = asyncio.create_task(context.acall("charge", charge.s("visa"), compensate=refund.s()))
            await context.await_signal("cancel")
            paying.cancel()
            with suppress(asyncio.CancelledError):
                await paying
            await context.await_signal("confirmed")
            return paying.cancelled()

        @task
        def guest() -> Any:
            context = tq.current()
            context.wait_for_signal("wake")
            context.step("breakfast", self.calls.append, "breakfast")
            context.wait_for_signal("leave")
            return context.wait_for_signal("note")

        self._prefix = prefix
        self._tasks = charge, stay, review, book, guest
        self.worker.serve(self.app)

    def start_work(self, prefix: str) -> None:
        """Leave a caught failure, a wait for it, a failed group, a refund, and a signal before a deploy."""
        self.serve(prefix)
        charge, stay, review, book, guest = self._tasks
        client = self.app.client
        staying = stay.options(task_id=task_id(prefix, "stay")).send()
        review.options(task_id=task_id(prefix, "review")).send(staying.id)
        guest.options(task_id=task_id(prefix, "guest")).send().signal("note", "thanks")
        bills = tq.group(charge.s("cash"), tq.group(charge.s("expired")))
        bills.options(task_id=task_id(prefix, "bills")).send()
        self.worker.drain()
        for name in ("charge", "refund"):
            client.pause_queue(f"{prefix}-{name}")
        booking = book.options(task_id=task_id(prefix, "book")).send()
        self.worker.drain()
        client.pause_queue(f"{prefix}-book")
        booking.signal("cancel")
        self._clock.advance(1)
        for name in ("charge", "book"):  # the child completes after the signal, but before its caller runs
            client.resume_queue(f"{prefix}-{name}")
            self.worker.drain()
        self.serve(prefix)
        self.handle("guest").signal("wake")
        self.worker.drain()

    def handle(self, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(self._prefix, name))
