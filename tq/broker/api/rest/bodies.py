"""Reads request bodies within per-request and total size limits."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from pydantic import BaseModel, ValidationError
from starlette.requests import Request

from tq.broker.api.rest.dispatch import service_of
from tq.broker.api.rest.errors import FIELD_ERRORS_MAX, unsupported_media, validation_error
from tq.broker.shares import Shares
from tq.errors import BrokerUnavailable, PayloadTooLarge
from tq.model.limits import FRAME_BYTES_MAX

SUBMIT_BODY_BYTES_MAX = FRAME_BYTES_MAX
"""The largest body of a submit: 16 MiB, like a TCP frame, which fits the largest payload in base64."""
BODY_BYTES_MAX = 64 * 1024
"""Limit on every other request body."""
BODIES_BYTES_MAX = 128 * 1024 * 1024
"""Limit on all buffered bodies together. Further requests get 503."""
JSON_TYPE = "application/json"


class BodyReader:
    """Accounts for all buffered request bodies."""

    def __init__(self, *, total_bytes_max: int = BODIES_BYTES_MAX) -> None:
        self._held = Shares(total_bytes_max)

    @property
    def held_bytes(self) -> int:
        return self._held.total

    @asynccontextmanager
    async def read(self, request: Request, bytes_max: int) -> AsyncIterator[bytes]:
        """Yield an authenticated request's body, which counts towards the total until the block ends.

        Raises PayloadTooLarge (before reading, if Content-Length is too large), BrokerUnavailable if the
        total limit is exceeded, or ClientDisconnect.
        """
        if int(request.headers.get("content-length", 0)) > bytes_max:
            raise _too_large(bytes_max)
        chunks: list[bytes] = []
        held, namespace = 0, service_of(request).namespace
        try:
            async for chunk in request.stream():
                held += len(chunk)
                self._held.add(namespace, len(chunk))
                if held > bytes_max:
                    raise _too_large(bytes_max)
                if self._held.is_full_for(namespace, held):
                    raise BrokerUnavailable("too many request bodies are buffered; try again")
                chunks.append(chunk)
            body = chunks[0] if len(chunks) == 1 else b"".join(chunks)
            del chunks
            yield body
        finally:
            self._held.add(namespace, -held)

    async def model[M: BaseModel](self, request: Request, model: type[M]) -> M:
        """Parse a small JSON body. An empty body is treated as `{}`.

        Raises BadRequest, HttpError for another media type, or the errors of `read`.
        """
        async with self.read(request, BODY_BYTES_MAX) as body:
            if not body:
                return parse_body(model, b"{}")
            check_media_type(request)
            return parse_body(model, body)


def check_media_type(request: Request) -> None:
    """Require uncompressed JSON, which rules out cross-site form posts and decompression bombs."""
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type != JSON_TYPE:
        raise unsupported_media(f"the body must be {JSON_TYPE}; send the header Content-Type: {JSON_TYPE}")
    if request.headers.get("content-encoding", "identity").lower() != "identity":
        raise unsupported_media("the body must not be compressed; leave out Content-Encoding")


def parse_body[M: BaseModel](
    model: type[M], body: bytes, *, more_errors: Callable[[], Iterable[dict[str, Any]]] = tuple
) -> M:
    """Validate the body, or raise BadRequest naming each invalid field.

    `more_errors` yields additional errors in pydantic's format. It is called only for a JSON object that
    failed validation.
    """
    try:
        return model.model_validate_json(body)
    except ValidationError as error:
        details = error.errors(include_url=False, include_context=False, include_input=False)
        if len(details) >= FIELD_ERRORS_MAX or not details[0]["loc"]:
            raise validation_error(details) from None
        named = {detail["loc"] for detail in details}
        raise validation_error(
            [*details, *(detail for detail in more_errors() if detail["loc"] not in named)]
        ) from None


def _too_large(bytes_max: int) -> PayloadTooLarge:
    return PayloadTooLarge(f"the body is larger than {bytes_max} bytes, the limit for this endpoint")
