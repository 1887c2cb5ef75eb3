"""Which pages may have a browser change something here, or listen. Programs send no Origin, and are not asked.

Without keys this is all that stands between a broker on somebody's own machine and every page they open. Two things are
looked at:
- A page of another address says so in its Origin.
- A page can have the name it was loaded from lead to 127.0.0.1 a moment later (DNS rebinding), and then is of this very
  address. Names that nobody else can give away are those that no name server is asked for.
"""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import Scope

from tq.broker.api.rest.errors import foreign_origin, rebindable_origin


def check_origin(scope: Scope, *, asks_for_keys: bool) -> None:
    """Only pages of the address that was called pass; without keys, on this machine's own address, not by any name.

    Raises PermissionDenied.
    """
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
    """server: this end of the connection."""
    try:
        return server is not None and ip_address(server[0]).is_loopback
    except ValueError:
        return False


def _is_fixed(host: str) -> bool:
    """Whether it leads where it leads without a name server."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
