"""The two prefixes that a path may have: a reverse proxy's, and then `/ns/NAME`.

The proxy removes its own and names it in `X-Forwarded-Prefix`. Any client can send the header, so it affects
only the links in that client's own response.
"""

import re
from collections.abc import Iterable

from starlette.types import Scope

from tq.errors import BadRequest
from tq.model.namespaces import name_error

HEADER = b"x-forwarded-prefix"
VARY = {"Vary": "X-Forwarded-Prefix"}
PREFIX_CHARS_MAX = 200
_PREFIX = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
"""Matches a prefix that needs no escaping, and cannot name another host or a parent directory."""

NAMESPACES = "/ns/"
_NAMESPACE = "tq.namespace"
"""ASGI scope key of the namespace that the path named."""

RawHeaders = Iterable[tuple[bytes, bytes]]


def strip_namespace(scope: Scope) -> None:
    """Move `/ns/NAME` out of the scope's path, so that every route matches under it. Raises BadRequest."""
    if scope["path"].startswith(NAMESPACES):
        name, _, rest = scope["path"].removeprefix(NAMESPACES).partition("/")
        if error := name_error(name):
            raise error
        scope[_NAMESPACE], scope["path"] = name, f"/{rest}"


def named_namespace(scope: Scope) -> str:
    """Return the namespace that the path named, or "" if it named none."""
    name: str = scope.get(_NAMESPACE, "")
    return name


def namespace_prefix(scope: Scope) -> str:
    name = named_namespace(scope)
    return NAMESPACES + name if name else ""


def prefix_of(headers: RawHeaders) -> str:
    """Return the proxy's prefix without a trailing slash, or "" if there is none. Raises BadRequest."""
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


def with_prefixed_location(response: RawHeaders, scope: Scope) -> RawHeaders:
    """Prefix the response's Location. An invalid header is ignored, because the request has taken effect."""
    try:
        proxy = prefix_of(scope["headers"])
    except BadRequest:
        proxy = ""
    prefix = (proxy + namespace_prefix(scope)).encode()
    if not prefix:
        return response
    return [(name, prefix + value if name == b"location" else value) for name, value in response]
