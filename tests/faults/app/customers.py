"""Customers who upload, summarize, review and cancel documents, and have an operator restart some."""

import json
import random
import string
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from uuid import UUID

import httpx

from examples.document_pipeline.database import OPEN, Status
from tests.faults.app.gates import Gates
from tests.faults.app.judge import CLOCK_TOLERANCE, Order
from tests.faults.app.limits import PAGE_CHARS_MAX, TENANTS
from tq import BrokerUnavailable, Client, InvalidStatus, OutcomeUnknown, QueueFull, TaskNotFound

CUSTOMERS = 18
"""Each has one document in progress, so the load adapts to the machine. They keep the limits saturated."""
PAGES_MAX = 6
WORD_CHARS = 12
PHASE_ORDERS = 25
"""Every third turn of so many orders has long pages, so that each of the two rates holds some back."""
POLL_SECONDS = 0.4
REQUEST_SECONDS_MAX = 60.0
SUMMARY_SHARE, STOP_SHARE, EXTENSION_SHARE, RESTART_SHARE = 0.4, 0.3, 0.15, 0.6
EXTENSION_LEAD_SECONDS = 4
"""An extension is asked for this long before the deadline, which it then moves by about as much."""


class _Closed(Exception):
    """Ends a customer's thread."""


class Customers:
    """Starts at once. `problems` are the replies that the service must never give.

    Each document takes its id and tenant from the newest of `originals` that has not been copied yet.
    """

    def __init__(
        self,
        url: str,
        operator: Client,
        gates: Gates,
        rng: random.Random,
        count: int = CUSTOMERS,
        originals: Sequence[Order] = (),
    ) -> None:
        self._operator, self._gates = operator, gates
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
        order.will_be_cancelled = cancels != "never"
        path = f"/tenants/{order.tenant}/documents/{order.id}"

        self.orders.append(order)
        self._request("PUT", path, {"pages": pages}).raise_for_status()
        order.is_accepted = True
        if rng.random() < SUMMARY_SHARE and cancels != "at any time":
            self._read_summary(order, f"{path}/summary", stops=rng.random() < STOP_SHARE)
        if cancels == "at any time":
            self._pause(rng.expovariate(1))
        elif (review_by := self._wait_for_draft(order, path)) and is_approved is not None:
            if cancels == "never" and rng.random() < EXTENSION_SHARE:
                self._extend(order, path, review_by)
            self._review(order, path, is_approved)
            self._pause(rng.uniform(0, 0.05))  # a cancel now races with the publication
        if cancels != "never":
            order.is_cancelled = True
            order.told = Status(self._request("POST", f"{path}/cancel").raise_for_status().json())
        if order.told is Status.ABORTED and order.is_cancelled and rng.random() < RESTART_SHARE:
            self._restart(order, path)
            if order.is_restarted and self._wait_for_draft(order, path) and is_approved is not None:
                self._review(order, path, is_approved)

    def _choose_id_and_tenant(self, rng: random.Random) -> tuple[UUID, str]:
        with self._lock:
            for original in reversed(self._originals):
                if original.id not in self._copied:
                    self._copied.add(original.id)
                    return original.id, original.tenant
        return UUID(int=rng.getrandbits(128), version=4), rng.choice(TENANTS)

    def _wait_for_draft(self, order: Order, path: str) -> datetime | None:
        """Return the deadline of the review, or None if the document is closed."""
        while True:
            self._pause(POLL_SECONDS)
            view = self._request("GET", path).raise_for_status().json()
            if view["status"] != Status.RECEIVED and view["restarts"] >= order.is_restarted:
                break
        if view["preview"] is not None:
            order.previews.add(view["preview"])
        if view["status"] in OPEN:
            return datetime.fromisoformat(view["review_by"])
        order.told = Status(view["status"])
        return None

    def _read_summary(self, order: Order, path: str, *, stops: bool) -> None:
        """Read as a browser does, which resumes after the last event that it has."""
        self._request("PUT", path).raise_for_status()
        if stops:
            order.is_summary_stopped = True
            self._request("POST", f"{path}/stop").raise_for_status()
            order.summary_stopped_at = time.monotonic()
        text, last_id = "", "0"
        while True:
            for event in self._read_events(f"{path}/events", last_id):
                last_id = event.get("id", last_id)
                match event.get("event"):
                    case "message":
                        text += json.loads(event["data"])
                    case "restarted":
                        text = ""
                    case "end":
                        order.summary = text
                        return
            self._pause(POLL_SECONDS)

    def _read_events(self, path: str, last_id: str) -> Iterator[dict[str, str]]:
        with (
            self._gates.streams.enter(),
            suppress(httpx.TransportError),
            self._http.stream("GET", path, headers={"Last-Event-ID": last_id}) as response,
        ):
            event = {}
            for line in response.raise_for_status().iter_lines():
                if line:
                    name, _, event[name] = line.partition(": ")
                else:
                    yield event
                    event = {}

    def _extend(self, order: Order, path: str, review_by: datetime) -> None:
        """Return once the first deadline has passed."""
        self._pause((review_by - datetime.now(UTC)).total_seconds() - EXTENSION_LEAD_SECONDS)
        response = self._request("POST", f"{path}/extend")
        if response.status_code != httpx.codes.CONFLICT:
            response.raise_for_status()
            if datetime.now(UTC) < review_by - CLOCK_TOLERANCE:
                order.extended_from = review_by
        self._pause((review_by - datetime.now(UTC)).total_seconds())

    def _restart(self, order: Order, path: str) -> None:
        """Restart the task once its compensations have ended, unless it completed before the cancel."""
        while True:
            try:
                has_completed = self._operator.get_task(str(order.id)).succeeded
                if not self._request("GET", path).raise_for_status().json()["restarts"]:
                    if has_completed:
                        return
                    with self._gates.requests.enter():
                        self._operator.retry_task(str(order.id), restart=True)
                order.is_restarted, order.told, order.reviewed_at = True, None, None
                return
            except BrokerUnavailable, OutcomeUnknown, QueueFull, InvalidStatus, TaskNotFound:
                self._pause(POLL_SECONDS)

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
                with self._gates.requests.enter():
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
