"""An encrypted application with 0.3.0's durable tasks, whose work a release starts and this tree ends."""

from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import ManualClock

KEYS = {"k1": bytes(range(32))}
GUEST = "a guest's secret"


class Travel:
    """The application's tasks, and a worker that runs them on request. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.app = tq.App(address, encryption=tq.Encryption(keys=KEYS))
        self.calls: list[str] = []
        self.is_broken = False
        self._worker = remote_worker(address, clock)
        task = self.app.task

        @task(name="release", queue="travel")
        def release(room: str) -> None:
            self.calls.append(f"release {room}")

        @task(name="quote", queue="travel", max_retries=0)
        def quote(price: int) -> int:
            self.calls.append(f"quote {price}")
            return 100 // price

        def reserve(hotel: str, guest: str) -> str:
            self.calls.append(f"reserve {hotel}")
            if hotel == "full":
                raise ConnectionError(hotel)
            tq.current().emit("reserved")
            return f"room of {guest}"

        @task(name="book", queue="travel", max_retries=0)
        def book(guest: str) -> list[str]:
            context = tq.current()
            context.emit("searching")
            try:
                room = context.step("primary", reserve, "full", guest)
            except ConnectionError:
                room = context.step("backup", reserve, "free", guest)
            if self.is_broken:
                raise ValueError("broken")
            context.compensate("release", release.si(room))
            payment = context.wait_for_signal("paid", timeout="1d")
            context.emit("booked")
            return [room, payment]

        @task(name="ask", queue="travel")
        def ask() -> str:
            try:
                return str(tq.current().call("slow", quote.options(delay="1d").s(1), timeout="30m"))
            except TimeoutError:
                return "timed out"

        @task(name="hand_over", queue="travel")
        def hand_over(successor_id: str) -> None:
            tq.current().forward_signals(successor_id)

        self._book, self._ask, self._quote, self._hand_over = book, ask, quote, hand_over

    def __enter__(self) -> Travel:
        self._worker.serve(self.app)
        return self

    def __exit__(self, *_: object) -> None:
        self._worker.close()
        self.app.close()

    def start_work(self, prefix: str) -> None:
        """Leave bookings that await a signal after a retry or restart, a call, a group and a schedule."""
        self.is_broken = True
        bookings = {
            name: self._book.options(task_id=task_id(prefix, name)).send(GUEST)
            for name in ("paid", "abandoned", "restarted", "successor")
        }
        self._worker.drain()
        self.is_broken = False
        for booking in bookings.values():
            booking.retry()
        self._worker.drain()
        bookings["restarted"].cancel()
        self._worker.drain()
        bookings["restarted"].retry(restart=True)
        self._ask.options(task_id=task_id(prefix, "asking")).send()
        quotes = self._quote.s(0), self._quote.options(delay="30m").s(5)
        tq.group(quotes, return_exceptions=True).options(task_id=task_id(prefix, "tolerant")).send()
        self.app.schedules.set(f"{prefix}-quotes", self._quote.s(2) | self._quote.s(), every="1d")
        self._hand_over.send(bookings["successor"].id).signal("paid", "forwarded")
        self._worker.drain()

    def finish_work(self, prefix: str) -> dict[str, Any]:
        """Signal two bookings, cancel one, run everything that is due and return the results."""
        names = ("paid", "abandoned", "restarted", "successor", "asking", "tolerant")
        handles = {name: self.app.handle(task_id(prefix, name)) for name in names}
        handles["scheduled"] = self.app.schedules.trigger(f"{prefix}-quotes")
        handles["paid"].signal("paid", "card")
        handles["restarted"].signal("paid", "cash")
        handles.pop("abandoned").cancel()
        self._worker.drain()
        return {name: handle.result(timeout=30) for name, handle in handles.items()}

    def stream(self, prefix: str, name: str) -> list[Any]:
        return list(self.app.handle(task_id(prefix, name)).stream(timeout=30))
