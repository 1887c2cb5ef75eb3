"""A flaky, rate-limited stand-in for the vendor. `GET /ledger` lists the requests that it has recorded."""

import json
import math
import random
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from examples.document_pipeline.vendor import ANALYSES_PER_SECOND, BACKUP, PRIMARY

KEYWORDS_PER_PAGE = 3
SUMMARY_WORDS = 30
BURST = 30
"""Analyses that may arrive together. Requests that start evenly still bunch up on their way."""
EXCERPT_CHARS = 20
_PATHS = (
    "/analyses",
    "/summaries",
    "/translations",
    "/previews",
    "/deletions",
    "/charges",
    "/refunds",
    "/mails",
)
_FIELDS = ("tenant", "processor", "key", "cents", "preview", "recipient", "subject")
_STATUSES = {"declined": 402, "stale": 409, "unreadable": 422, "unavailable": 503, "down": 503}


@dataclass
class Entry:
    """One request. An analysis has a `tenant` and a text, and a payment has a `processor` and a `key`."""

    receipt: int
    path: str
    arrived: float
    outcome: str = ""
    replied: float | None = None
    tenant: str = ""
    processor: str = ""
    key: str = ""
    cents: int = 0
    preview: int | None = None
    client: str = ""
    excerpt: str = ""
    characters: int = 0
    retry_after: int = 0
    recipient: str = ""
    subject: str = ""


class FakeVendor:
    """Mishaps are random, unless `script` lists those of the next requests."""

    def __init__(
        self,
        rng: random.Random,
        *,
        flakiness: float = 0.05,
        latency_seconds: float = 0.7,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`flakiness` is the probability of each mishap. A request takes up to `latency_seconds`."""
        self.ledger: list[Entry] = []
        self.script: list[str] = []
        """Each is "unavailable", "declined", "reply lost" (after the request took effect) or "" for none."""
        self.overloaded_until = self.down_until = 0.0
        """Until these times of the clock, every analysis gets a 429 or a 503."""
        self._rng, self._flakiness, self._latency_seconds = rng, flakiness, latency_seconds
        self._clock = clock
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._allowance, self._refilled = float(BURST), clock()
        self._charges: dict[tuple[str, str], int] = {}
        self._tokens: dict[tuple[str, str], int] = {}
        self._closed_keys: set[tuple[str, str]] = set()
        self._mail_keys: set[str] = set()

    @contextmanager
    def serve(self, port: int = 0) -> Iterator[str]:
        """Listen on loopback for the block, and yield the URL."""
        with _Server(port, self) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}"
            finally:
                self._stopping.set()
                server.shutdown()

    def handle(self, path: str, body: dict[str, Any], client: str) -> tuple[int, dict[str, object]]:
        """Return the HTTP status and the reply. The request takes effect on arrival."""
        text = body.get("text", "")
        words = Counter(re.findall(r"[a-z]{5,}", text.lower()))
        with self._lock:
            named = {name: body[name] for name in _FIELDS if name in body}
            entry = Entry(len(self.ledger), path, self._clock(), client=client, **named)
            entry.excerpt, entry.characters = text[:EXCERPT_CHARS], len(text)
            mishap = self.script.pop(0) if self.script else self._draw_mishap(entry.processor)
            if path == "/analyses" and (refusal := self._refuse(entry)):
                entry.outcome, mishap = refusal, ""
            elif mishap == "unavailable":
                entry.outcome = mishap
            elif path == "/analyses":
                entry.outcome = "analyzed" if text.strip() else "unreadable"
            elif path == "/translations":
                entry.outcome = "translated" if text.strip() else "unreadable"
            elif path == "/charges":
                entry.outcome = self._charge(entry, body["token"], is_declined=mishap == "declined")
            elif path == "/refunds":
                entry.outcome = self._refund(entry)
            elif path == "/mails":
                entry.outcome = "already mailed" if body["idempotency_key"] in self._mail_keys else "mailed"
                self._mail_keys.add(body["idempotency_key"])
            else:
                entry.outcome = "previewed" if path == "/previews" else "deleted"
            self.ledger.append(entry)
            latency = self._rng.uniform(0, self._latency_seconds)
        self._stopping.wait(latency)
        entry.replied = self._clock()
        if mishap == "reply lost":
            return 504, {}
        if entry.retry_after:
            return 429, {"retry_after": entry.retry_after}
        keywords = [word for word, _ in words.most_common(KEYWORDS_PER_PAGE)]
        reply = {"outcome": entry.outcome, "receipt": entry.receipt, "keywords": keywords}
        if entry.outcome == "translated":
            reply["text"] = text.upper()
        return _STATUSES.get(entry.outcome, 200), reply

    def summarize(self, text: str, client: str) -> Iterator[str]:
        """Yield the first words of a text, as slowly as a language model. It may break off after one."""
        words = text.split()[:SUMMARY_WORDS]
        with self._lock:
            entry = Entry(len(self.ledger), "/summaries", self._clock(), "summarized", client=client)
            entry.excerpt, mishap = text[:EXCERPT_CHARS], self.script.pop(0) if self.script else ""
            self.ledger.append(entry)
        for word in words:
            self._stopping.wait(self._latency_seconds / 10)
            yield f"{word} "
            if mishap or self._rng.random() < self._flakiness / len(words):
                entry.outcome = "broken off"
                raise ConnectionAbortedError

    def _draw_mishap(self, processor: str) -> str:
        decline = self._flakiness * {PRIMARY: 8, BACKUP: 3}.get(processor, 0)
        weights = (self._flakiness, self._flakiness, decline, max(0, 1 - 2 * self._flakiness - decline))
        return self._rng.choices(("unavailable", "reply lost", "declined", ""), weights)[0]

    def _refuse(self, entry: Entry) -> str:
        """Return why the analysis is refused, if it is."""
        now = entry.arrived
        if now < self.down_until:
            return "down"
        if now < self.overloaded_until:
            entry.retry_after = math.ceil(self.overloaded_until - now)
            return "overloaded"
        self._allowance = min(BURST, self._allowance + (now - self._refilled) * ANALYSES_PER_SECOND)
        self._refilled = now
        if self._allowance < 1:
            entry.retry_after = 1
            return "throttled"
        self._allowance -= 1
        return ""

    def _charge(self, entry: Entry, token: int, *, is_declined: bool) -> str:
        key = entry.processor, entry.key
        if token < self._tokens.get(key, 0):
            return "stale"
        self._tokens[key] = token
        if key in self._charges:
            return "already charged"
        if is_declined or key in self._closed_keys:
            return "declined"
        self._charges[key] = entry.cents
        return "charged"

    def _refund(self, entry: Entry) -> str:
        key = entry.processor, entry.key
        self._closed_keys.add(key)
        entry.cents = self._charges.pop(key, 0)
        return "refunded" if entry.cents else "nothing to refund"


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port: int, vendor: FakeVendor) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.vendor = vendor


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        if self.path == "/ledger":
            self._reply(200, [asdict(entry) for entry in self.server.vendor.ledger])
        else:
            self.send_error(404)

    def do_POST(self) -> None:
        if self.path not in _PATHS:
            self.send_error(404)
            return
        try:
            body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        except ValueError:
            self.send_error(400, "the body is not JSON")
            return
        client = self.headers.get("Client-Id", "")
        if self.path == "/summaries":
            self._stream(self.server.vendor.summarize(body.get("text", ""), client))
        else:
            self._reply(*self.server.vendor.handle(self.path, body, client))

    def handle(self) -> None:
        with suppress(ConnectionError):  # the caller has died
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        """The ledger is the log."""

    def _stream(self, pieces: Iterator[str]) -> None:
        """Send a line of JSON in each chunk. Without the last chunk, the client knows that it broke off."""
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n")
        for piece in pieces:
            line = json.dumps(piece).encode() + b"\n"
            self.wfile.write(b"%x\r\n%b\r\n" % (len(line), line))
        self.wfile.write(b"0\r\n\r\n")

    def _reply(self, status: int, reply: Any) -> None:
        content = json.dumps(reply).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", str(reply["retry_after"]))
        self.end_headers()
        self.wfile.write(content)
