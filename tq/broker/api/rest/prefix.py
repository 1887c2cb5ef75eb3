"""The path prefix that a reverse proxy has removed from a request, named by `X-Forwarded-Prefix`.

Any client can send the header, so it affects only the links in that client's own response.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from tq.errors import BadRequest

HEADER = b"x-forwarded-prefix"
VARY = {"Vary": "X-Forwarded-Prefix"}
PREFIX_CHARS_MAX = 200
_PREFIX = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
"""Needs no escaping in HTML, JSON or a header, and cannot name another host or a parent directory."""

RawHeaders = Iterable[tuple[bytes, bytes]]


def prefix_of(headers: RawHeaders) -> str:
    """Return the prefix without a trailing slash, or "" if there is none. Raises BadRequest."""
    for name, value in headers:
        if name == HEADER:
            prefix = value.decode("latin-1").removesuffix("/")
            if len(prefix) > PREFIX_CHARS_MAX or not _PREFIX.fullmatch(prefix):
                raise BadRequest(
                    f"X-Forwarded-Prefix is {prefix[:PREFIX_CHARS_MAX]!r}; it must be a path such as /tq, of "
                    f"at most {PREFIX_CHARS_MAX} letters, digits and the characters / . _ ~ -"
                )
            return prefix
    return ""


def with_prefixed_location(response: RawHeaders, request: RawHeaders) -> RawHeaders:
    """Prefix the response's Location. An invalid prefix is ignored, because the request has taken effect."""
    try:
        prefix = prefix_of(request).encode()
    except BadRequest:
        return response
    if not prefix:
        return response
    return [(name, prefix + value if name == b"location" else value) for name, value in response]
