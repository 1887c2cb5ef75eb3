"""Origin checks for browser writes and subscriptions. Other clients send no Origin header.

With authentication off, only these checks protect a local broker from the web pages that its user opens. They
reject cross-origin requests, and host names that DNS rebinding could point at 127.0.0.1.

They are also the only protection behind a proxy that signs users in, because the browser adds its cookie to
the requests of other pages.
"""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import Scope

from tq.broker.api.rest.errors import rebindable_origin
from tq.errors import PermissionDenied

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def check_origin(scope: Scope, *, asks_for_keys: bool) -> None:
    """Raise PermissionDenied for a foreign origin or, on loopback without authentication, a DNS name."""
    headers = Headers(scope=scope)
    origin = headers.get("origin")
    if origin is None:
        return
    host = headers.get("host", "")
    try:
        page = urlsplit(origin.lower())
    except ValueError:
        raise _foreign_origin(origin, host) from None
    # A foreign page cannot set X-Forwarded-Host: that needs a CORS preflight, which the broker never grants.
    forwarded = headers.get("x-forwarded-host", host).partition(",")[0].strip()
    own = {each.lower().removesuffix(_DEFAULT_PORTS.get(page.scheme, "")) for each in (host, forwarded)}
    if page.netloc != host.lower() and not (page.netloc and page.netloc in own):
        raise _foreign_origin(origin, forwarded)
    if not asks_for_keys and _is_loopback(scope["server"]) and not _is_fixed(page.hostname or ""):
        raise rebindable_origin(origin)


def check_user_origin(scope: Scope) -> None:
    """Raise PermissionDenied for a signed-in user's write or subscription from another origin.

    `check_origin` has compared only hosts and ports, which an http:// page shares with an https:// proxy.
    """
    if scope.get("method") in SAFE_METHODS:
        return
    headers = Headers(scope=scope)
    origin = headers.get("origin", "")
    is_https = headers.get("x-forwarded-proto", "").lower().startswith(("https", "wss"))
    is_downgraded = is_https and origin.lower().startswith("http:")
    if is_downgraded or headers.get("sec-fetch-site", "none") not in ("same-origin", "none"):
        raise PermissionDenied(
            f"cross-origin request from {origin[:100]!r} denied; use the dashboard at the proxy's address"
        )


def _foreign_origin(origin: str, host: str) -> PermissionDenied:
    return PermissionDenied(
        f"cross-origin request from {origin[:100]!r} to host {host[:100]!r} denied; use the same origin or a "
        "non-browser client. A proxy must pass on the browser's Host header with its port "
        "(docs/operations/proxies.md)"
    )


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
