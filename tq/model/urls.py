"""Validation of Redis, PostgreSQL and RabbitMQ URLs.

Client libraries quote parts of a malformed URL in their errors, often including the password. These checks
run first and never quote it.
"""

from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, urlencode, urlsplit

from tq.errors import BadRequest

ESCAPING_HINT = "write / # ? @ : in a user name or password as %2F %23 %3F %40 %3A"
PORT_MAX = 65_535
_NAMES = ("user", "username", "pass", "password")
"""Query parameters that may contain an unescaped @."""

_REDIS_NAMES = frozenset({"db", "username", "password", "client_name"})
_REDIS_TLS_NAMES = frozenset(
    {
        "ssl_ca_certs",
        "ssl_ca_path",
        "ssl_certfile",
        "ssl_keyfile",
        "ssl_password",
        "ssl_cert_reqs",
        "ssl_check_hostname",
    }
)
"""The redis-py parameters that a URL may set; tq controls the others."""
_SOCKET_SCHEMES = ("unix", "redis+unix")
_SOCKET_ALIASES = {"user": "username", "pass": "password"}
"""How Rust's Redis client spells the credentials in a socket URL."""


class RedisUrl(NamedTuple):
    """A URL for redis-py, and the names of the parameters removed from it."""

    url: str
    ignored_parameters: tuple[str, ...]


def parse_redis_url(url: str) -> RedisUrl:
    """Remove unsupported parameters. Rust's Redis client ignores them, but redis-py fails to connect."""
    parts = urlsplit(url)
    given = parse_qsl(parts.query)
    if parts.scheme in _SOCKET_SCHEMES:
        parts = parts._replace(scheme="unix")
        given = [(_SOCKET_ALIASES.get(name, name), value) for name, value in given]
    known = _REDIS_NAMES | _REDIS_TLS_NAMES if parts.scheme == "rediss" else _REDIS_NAMES
    own = urlencode([(name, value) for name, value in given if name in known])
    left_out = tuple(sorted({name for name, _ in given if name not in known}))
    return RedisUrl(with_query(parts, own), left_out)


def with_query(parts: SplitResult, query: str) -> str:
    """Join a URL with a new query. `urlunsplit` would turn unix:///path into unix:/path."""
    return f"{parts.scheme}://{parts.netloc}{parts.path}?{query}".removesuffix("?")


def check_url(address: str, setting: str) -> None:
    """Raise BadRequest, naming the setting, if the URL is malformed."""
    problem = url_problem(address)
    if problem:
        raise BadRequest(f"{setting}: {problem}; {ESCAPING_HINT}")


def url_problem(address: str) -> str:
    """Describe why a URL is malformed, or return an empty string. The scheme is not checked."""
    try:
        parts = urlsplit(address)
    except ValueError:
        return "the URL cannot be parsed"
    if (
        "#" in address
        or "@" in parts.path
        or not all(map(_is_parameter, parts.query.split("&") if parts.query else ()))
    ):
        return "the URL has an unescaped / # ? or @"
    if parts.scheme.startswith("postgres") and parts.netloc.count("@") > 1:
        return "the URL has more than one @"
    if not all(map(_has_port, parts.netloc.rpartition("@")[2].split(","))):
        return f"the URL's port must be a number up to {PORT_MAX}"
    if parts.scheme in _SOCKET_SCHEMES and (parts.netloc.rpartition("@")[2] or not parts.path):
        return "a socket needs an absolute path, as in unix:///run/redis.sock"
    if parts.scheme in ("redis", "rediss", *_SOCKET_SCHEMES) and not _names_database(parts):
        return "the Redis database must be a number, as in redis://host:6379/0"
    return ""


def _is_parameter(text: str) -> bool:
    name, equals, value = text.partition("=")
    return bool(equals) and "@" not in name and ("@" not in value or name in _NAMES)


def _has_port(host: str) -> bool:
    """Whether the port is valid or omitted."""
    port = host.rpartition("]")[2].partition(":")[2]
    return not port or (port.isascii() and port.isdigit() and int(port) <= PORT_MAX)


def _names_database(parts: SplitResult) -> bool:
    """Whether the database number is valid or omitted."""
    in_path = "" if parts.scheme in _SOCKET_SCHEMES else parts.path.strip("/")
    numbers = (in_path, dict(parse_qsl(parts.query)).get("db", ""))
    return all(not number or (number.isascii() and number.isdigit()) for number in numbers)
