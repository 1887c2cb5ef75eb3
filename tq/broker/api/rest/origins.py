"""Origin checks for browsers. Other clients send no Origin header.

With authentication off, only these checks protect a local broker from the web pages that its user opens. They
reject cross-origin requests, and host names that DNS rebinding could point at the broker.

They are also the only protection behind a proxy that signs users in, because the browser adds its cookie to
the requests of other pages.
"""

from collections.abc import Container
from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import Scope

from tq.broker.api.rest.errors import rebindable_origin
from tq.config.reach import Reach, reach_of
from tq.errors import PermissionDenied

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}
_PRIVATE_DOMAINS = (".internal", ".local", ".localdomain", ".lan", ".corp", ".home", ".home.arpa", ".svc")
"""The domains in which nobody can register a name."""
_PAGE_HEADERS = (b"origin", b"accept-language")


def check_host(scope: Scope, own_names: Container[str] | None) -> None:
    """Raise PermissionDenied for an http:// page under a name that anyone could point at the broker.

    A page's read of its own origin has no Origin header. It has Accept-Language, which the page cannot
    remove. Node sends that too, but with Sec-Fetch-Mode, which such a page can never send.

    own_names: None accepts every name.
    """
    if own_names is None or not any(name in _PAGE_HEADERS for name, _ in scope["headers"]):
        return
    headers = Headers(scope=scope)
    if "sec-fetch-mode" in headers or headers.get("origin", "").startswith("https:"):
        return
    for name in map(_name_in, (*headers.getlist("host"), *headers.getlist("x-forwarded-host"))):
        is_private = "." not in name or name.endswith(_PRIVATE_DOMAINS) or name in own_names
        if not _is_fixed(name) and (_is_loopback(scope["server"]) or not is_private):
            raise PermissionDenied(
                f"host {name[:100]!r} denied to prevent DNS rebinding while authentication is off; use"
                " localhost or the broker's IP address, or set auth.enabled"
            )


def _name_in(host: str) -> str:
    try:
        return urlsplit(f"//{host.partition(',')[0].strip()}").hostname or ""
    except ValueError:
        return host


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
    return server is not None and reach_of(server[0]) is Reach.LOOPBACK


def _is_fixed(host: str) -> bool:
    """Whether the host is an IP address or a name that resolves without DNS."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
