"""Origin checks for browser writes and subscriptions. Other clients send no Origin header.

With authentication off, only these checks protect a local broker from the web pages that its user opens. They
reject cross-origin requests, and host names that DNS rebinding could point at 127.0.0.1.
"""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import Scope

from tq.broker.api.rest.errors import foreign_origin, rebindable_origin


def check_origin(scope: Scope, *, asks_for_keys: bool) -> None:
    """Raise PermissionDenied for a foreign origin or, on loopback without authentication, a DNS name."""
    headers = Headers(scope=scope)
    origin = headers.get("origin")
    if origin is None:
        return
    try:
        page = urlsplit(origin.lower())
    except ValueError:
        raise foreign_origin(origin) from None
    if page.netloc != headers.get("host", "").lower():
        raise foreign_origin(origin)
    if not asks_for_keys and _is_loopback(scope["server"]) and not _is_fixed(page.hostname or ""):
        raise rebindable_origin(origin)


def _is_loopback(server: tuple[str, int | None] | None) -> bool:
    try:
        return server is not None and ip_address(server[0]).is_loopback
    except ValueError:
        return False


def _is_fixed(host: str) -> bool:
    """Whether the host resolves without DNS."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
