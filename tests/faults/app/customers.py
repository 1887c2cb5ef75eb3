"""Customers who upload, review and cancel documents through the web service."""

from __future__ import annotations

import random
import string
import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from uuid import UUID

import httpx

from examples.document_pipeline.database import OPEN, Status
from tests.faults.app.judge import Order
from tests.faults.app.limits import PAGE_CHARS_MAX, TENANTS

CUSTOMERS = 18
"""Each has one document in progress, so the load adapts to the machine. They keep the limits saturated."""
PAGES_MAX = 6
WORD_CHARS = 12
PHASE_ORDERS = 25
"""Every third turn of so many orders has long pages, so that each of the two rates holds some back."""
POLL_SECONDS = 0.4
REQUEST_SECONDS_MAX = 60.0


class _Closed(Exception):
    """Ends a customer's thread."""


class Customers:
    """Starts at once. `problems` are the replies that the service must never give.

    Each document takes its id and tenant from the newest of `originals` that has not been copied yet.
    """

    def __init__(
        self, url: str, rng: random.Random, count: int = CUSTOMERS, originals: Sequence[Order] = ()
    ) -> None:
        self._originals, self._copied, self._lock = originals, set[UUID](), threading.Lock()
        self.orders: list[Order] = []
        self.problems: list[str] = []
        self._http = httpx.Client(base_url=url, timeout=REQUEST_SECONDS_MAX, trust_env=False)
        self._leaving, self._closed = threading.Event(), threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(random.Random(rng.random()),), daemon=True)
            for _ in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def leave(self) -> None:
        """Finish the present documents, and upload no more."""
        self._leaving.set()

    @property
    def have_left(self) -> bool:
        return not any(thread.is_alive() for thread in self._threads)

    def close(self) -> None:
        self._leaving.set()
        self._closed.set()
        for thread in self._threads:
            thread.join(REQUEST_SECONDS_MAX)
        self._http.close()

    def _run(self, rng: random.Random) -> None:
        while not self._leaving.is_set():
            try:
                self._order(random.Random(rng.random()))
            except httpx.HTTPStatusError as error:
                self.problems.append(f"{error.request.url} answered {error.response.status_code}")
            except _Closed:
                return

    def _order(self, rng: random.Random) -> None:
        blank_share = rng.choices((0, 0.3, 1), (6, 3, 1))[0]
        size = PAGE_CHARS_MAX if len(self.orders) // PHASE_ORDERS % 3 == 1 else WORD_CHARS
        pages = [
            "" if rng.random() < blank_share else _word(rng).ljust(rng.randint(size * 3 // 4, size))
            for _ in range(rng.randint(1, PAGES_MAX))
        ]
        order = Order(*self._choose_id_and_tenant(rng), pages)
        is_approved = rng.choices((True, False, None), (7, 1.5, 1.5))[0]
        cancels = rng.choices(("never", "at any time", "after the review"), (7, 1.5, 1.5))[0]
        path = f"/tenants/{order.tenant}/documents/{order.id}"

        self.orders.append(order)
        self._request("PUT", path, {"pages": pages}).raise_for_status()
        order.is_accepted = True
        if cancels == "at any time":
            self._pause(rng.expovariate(1))
        elif self._wait_for_draft(order, path) and is_approved is not None:
            self._review(order, path, is_approved)
            self._pause(rng.uniform(0, 0.05))  # a cancel now races with the publication
        if cancels != "never":
            order.is_cancelled = True
            order.told = Status(self._request("POST", f"{path}/cancel").raise_for_status().json())

    def _choose_id_and_tenant(self, rng: random.Random) -> tuple[UUID, str]:
        with self._lock:
            for original in reversed(self._originals):
                if original.id not in self._copied:
                    self._copied.add(original.id)
                    return original.id, original.tenant
        return UUID(int=rng.getrandbits(128), version=4), rng.choice(TENANTS)

    def _wait_for_draft(self, order: Order, path: str) -> bool:
        status = Status.RECEIVED
        while status is Status.RECEIVED:
            self._pause(POLL_SECONDS)
            status = Status(self._request("GET", path).raise_for_status().json()["status"])
        if status not in OPEN:
            order.told = status
        return status in OPEN

    def _review(self, order: Order, path: str, is_approved: bool) -> None:
        order.is_approved = is_approved
        response = self._request("POST", f"{path}/review", {"is_approved": is_approved, "reviewer": "ops"})
        if response.status_code != httpx.codes.CONFLICT:
            response.raise_for_status()
            order.reviewed_at = datetime.now(UTC)

    def _request(self, method: str, path: str, body: object = None) -> httpx.Response:
        """Repeat the request until its outcome is known."""
        while True:
            try:
                response = self._http.request(method, path, json=body)
                if response.status_code != httpx.codes.SERVICE_UNAVAILABLE:
                    return response
            except httpx.TransportError:
                pass
            self._pause(POLL_SECONDS)

    def _pause(self, seconds: float) -> None:
        if self._closed.wait(seconds):
            raise _Closed


def _word(rng: random.Random) -> str:
    return "".join(rng.choices(string.ascii_lowercase, k=WORD_CHARS))
