"""JSON responses, and the error body `{error, code, outcome, timestamp}` with its headers."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic_core import to_json
from starlette.responses import Response

from tq.broker.api.errors import status_of
from tq.broker.api.rest.models.responses import ERROR
from tq.broker.garbage import drop_tracebacks
from tq.broker.metrics.request_counters import RequestCounters
from tq.clock import Clock
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    Outcome,
    OutcomeUnknown,
    PermissionDenied,
    TqError,
)
from tq.telemetry.logs import get_logger

RETRY_AFTER_MS = 1_000
"""The delay that is suggested for a retryable error that gives none."""
FIELD_ERRORS_MAX = 50
"""Invalid fields named in one error."""
JSON = "application/json"
EVENT_STREAM = "text/event-stream"
TEMPORARY_STATUSES = (429, 503)
_log = get_logger("rest")


class HttpError(Exception):
    """An HTTP-level error. The request never reached the service."""

    def __init__(
        self, status: int, code: str, text: str, *, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(text)
        self.status, self.code, self.text, self.headers = status, code, text, headers or {}


def no_such_path(path: str) -> HttpError:
    return HttpError(404, "NOT_FOUND", f"no such path: {path[:200]!r}; see /docs")


def no_such_method(method: str, allowed: str) -> HttpError:
    text = f"method {method[:20]} is not allowed; use {allowed}"
    return HttpError(405, "METHOD_NOT_ALLOWED", text, headers={"Allow": allowed})


def unsupported_media(text: str) -> HttpError:
    return HttpError(415, "UNSUPPORTED_MEDIA_TYPE", text)


def upgrade_required(text: str) -> HttpError:
    return HttpError(426, "UPGRADE_REQUIRED", text, headers={"Upgrade": "websocket"})


def request_timeout(text: str) -> HttpError:
    return HttpError(408, "REQUEST_TIMEOUT", text)


def status_and_document(error: TqError | HttpError, now_ms: int) -> tuple[int, dict[str, object]]:
    if isinstance(error, TqError):
        row = status_of(error)
        status, code, outcome = row.http, row.word, error.outcome
    else:
        status, code, outcome = error.status, error.code, Outcome.REJECTED
    return status, ERROR.encode_values(
        error=error.text if isinstance(error, HttpError) else error.text or code,
        code=code,
        outcome=outcome,
        now_ms=now_ms,
        task_ids=error.task_ids if isinstance(error, OutcomeUnknown) else (),
    )


def error_headers(error: TqError | HttpError, status: int) -> dict[str, str]:
    """Return Retry-After (whole seconds), WWW-Authenticate or Allow, as the error requires."""
    if isinstance(error, HttpError):
        return dict(error.headers)
    if status in TEMPORARY_STATUSES:
        return {"Retry-After": str(max(1, -(-(error.retry_after_ms or RETRY_AFTER_MS) // 1000)))}
    if isinstance(error, AuthenticationFailed):
        return {"WWW-Authenticate": 'Bearer realm="tq"'}
    return {}


def retry_event(retry_after: str | bytes, document: bytes) -> Response:
    """Answer an `EventSource` after a temporary failure. It never reconnects after any status but 200."""
    body = b"retry: %d\n: %b\n\n" % (int(retry_after) * 1000, document)
    return Response(
        body, media_type=EVENT_STREAM, headers={"cache-control": "no-store", "connection": "close"}
    )


class ErrorResponder:
    """Builds error responses and counts them."""

    def __init__(self, clock: Clock, counters: RequestCounters) -> None:
        self._now_ms = clock.now_ms
        self._rejections = counters.rejections

    def response(self, error: TqError | HttpError) -> Response:
        status, document = self.document(error)
        return json_response(document, status, error_headers(error, status))

    def raw(self, error: TqError | HttpError, *, as_event: bool = False) -> bytes:
        """Return a serialized response for a connection that is about to close. See `retry_event`."""
        if as_event:
            refusal = self.response(error)
            event = retry_event(refusal.headers["retry-after"], bytes(refusal.body))
            head = b"".join(b"%b: %b\r\n" % header for header in event.raw_headers)
            return b"HTTP/1.1 200 OK\r\n%b\r\n%b" % (head, bytes(event.body))
        self._count(error)
        return raw_error(error, self._now_ms())

    def document(self, error: TqError | HttpError) -> tuple[int, dict[str, object]]:
        """Return the status code and body, for a caller that writes the response itself."""
        self._count(error)
        return status_and_document(error, self._now_ms())

    def _count(self, error: TqError | HttpError) -> None:
        drop_tracebacks(error)
        self._rejections[error.code] += 1
        _log.debug("request_refused", error.text, code=error.code)


def json_response(document: object, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Return a JSON response. Strings must be valid Unicode, which input validation guarantees."""
    return Response(to_json(document), status, headers, JSON)


def raw_error(error: TqError | HttpError, now_ms: int) -> bytes:
    """Serialize a complete HTTP/1.1 error response."""
    status, document = status_and_document(error, now_ms)
    body = json.dumps(document, ensure_ascii=False).encode()
    headers = {
        "content-type": JSON,
        "content-length": str(len(body)),
        "connection": "close",
        **error_headers(error, status),
    }
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} {code_phrase(document)}\r\n{lines}\r\n".encode() + body


def code_phrase(document: Mapping[str, object]) -> str:
    return str(document["code"]).replace("_", " ").title()


def validation_error(details: Iterable[Mapping[str, Any]], *, inside: str = "") -> BadRequest:
    """Convert pydantic errors to a BadRequest that names each field, omitting the path prefix `inside`.

    Values are never echoed, so payloads stay out of errors and logs.
    """
    found = list(details)
    shown = [f"{_path(detail['loc'], inside)}: {_text(detail)}" for detail in found[:FIELD_ERRORS_MAX]]
    if len(found) > len(shown):
        shown.append(f"and {len(found) - len(shown)} more")
    return BadRequest("; ".join(shown))


def _path(location: tuple[str | int, ...], inside: str) -> str:
    text = ""
    for step in location:
        if step == inside and not text:
            continue
        if isinstance(step, int):
            text += f"[{step}]"
        else:
            text += f".{step}" if text else str(step)[:100]
    return text or "body"


def _text(detail: Mapping[str, Any]) -> str:
    text = str(detail["msg"]).removeprefix("Value error, ").removeprefix("Input ")
    if detail["type"] == "missing":
        return "is required"
    if detail["type"] == "extra_forbidden":
        return "is not a known field"
    if detail["type"] == "string_pattern_mismatch":
        return "has an invalid format; see /docs"
    return text


def write_timeout(seconds: float) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"timed out after {seconds:g} s and may have been applied; resubmit with the same task_id"
    )


def internal_error() -> TqError:
    return TqError("internal error; see the broker's log")


def rebindable_origin(origin: str) -> PermissionDenied:
    return PermissionDenied(
        f"origin {origin[:100]!r} denied to prevent DNS rebinding while authentication is off; "
        "use localhost or 127.0.0.1, or set auth.enabled behind a local proxy"
    )
