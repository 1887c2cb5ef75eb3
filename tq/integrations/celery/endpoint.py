"""Turns a `tq://` URL into connection settings and one shared client."""

from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote

from tq import BadRequest, Client
from tq.app.framework.sending import AppConnection, ConnectionSettings
from tq.integrations.broker_url import BrokerUrl, parse_broker_url
from tq.model.parsing import Location, parse_location

ENDPOINTS_MAX = 64
"""The most distinct URLs whose clients are cached."""
_PRIORITY_ORDERS = ("low-first", "high-first")


class Endpoint(NamedTuple):
    """The settings and the shared client for one `tq://` URL.

    `priority_order` is the URL's option; if it is empty, each queue's arguments decide.
    """

    settings: ConnectionSettings
    client: Client
    priority_order: str


class _UrlConnection(AppConnection):
    """The connection of a Celery URL, which ignores a worker's address.

    Celery keeps the connections that it made before a worker started, so later ones must match them.
    """

    keeps_address = True


def endpoint_of(url: str, password: str | None = None) -> Endpoint:
    """Resolve a URL without connecting. `password` is the key if the URL has none. Raises BadRequest.

    Celery makes a connection per pool slot and a backend per thread. They all share this client.
    """
    return _resolve(url if "@" in url else with_key(url, password))


def result_endpoint_of(url: str, broker_url: object) -> Endpoint:
    """Resolve a result backend's URL to its endpoint.

    On the broker's cluster, a database number is ignored, and only a name selects another namespace. On
    Redis, results often have the next database number. They need none here, and a key reaches only one
    namespace.
    """
    if is_tq_url(broker_url):
        own, broker = _location(url), _location(str(broker_url))
        is_named = bool(own.namespace) and not own.namespace.isdigit()
        if not is_named and own.namespace != broker.namespace and set(own.addresses) & set(broker.addresses):
            return _resolve(url, Location(own.addresses, broker.namespace))
    return endpoint_of(url)


def _parse(url: str) -> BrokerUrl:
    if ";" in url.rpartition("@")[2]:
        raise BadRequest("name all nodes in one URL, as in tq://b1:6379,b2:6379, instead of using ';'")
    return parse_broker_url(url, ("priority",))


def _location(url: str) -> Location:
    """Parse a URL's addresses and namespace. Database 0 names no namespace, like a URL without a path."""
    location = parse_location(_parse(url).addresses)
    return Location(location.addresses) if location.namespace == "0" else location


@lru_cache(ENDPOINTS_MAX)
def _resolve(url: str, location: Location | None = None) -> Endpoint:
    """Return the endpoint of a URL. `location` replaces the URL's addresses and namespace."""
    parsed = _parse(url)
    order = parsed.options.get("priority", "")
    if order and order not in _PRIORITY_ORDERS:
        raise BadRequest(f"the broker URL has priority={order!r}; write {' or '.join(_PRIORITY_ORDERS)}")
    settings = _UrlConnection(
        (location or _location(url)).urls, api_key=parsed.api_key, tls=parsed.tls
    ).dialing()
    return Endpoint(settings, Client(**settings, name="celery"), order)


def is_tq_url(url: object) -> bool:
    return isinstance(url, str) and url.startswith("tq://")


def split_key(url: str) -> tuple[str, str]:
    """Return the URL without its API key, and the key as it was written."""
    scheme, _, rest = url.partition("://")
    credentials, _, location = rest.rpartition("@")
    return f"{scheme}://{location}", credentials.removeprefix(":")


def with_key(url: str, key: str | None) -> str:
    """Put an API key, or a mask for one, into a URL that has none."""
    return url.replace("://", f"://:{quote(key, safe='*', errors='replace')}@", 1) if key else url
