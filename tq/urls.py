"""Addresses of Redis, PostgreSQL and RabbitMQ, looked at before a library reads them.

What a library says of an address that it cannot read has a part of it, and that is mostly a part of the password. Nothing
that is said here has.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, urlencode, urlsplit, urlunsplit

from tq.errors import BadRequest

ESCAPING_HINT = "write / # ? @ : in a user name or password as %2F %23 %3F %40 %3A"
PORT_MAX = 65_535
_NAMES = ("user", "username", "password")
"""Parameters in which an @ may stand as it is."""

_REDIS_NAMES = frozenset({"db", "username", "password", "client_name"})
_REDIS_TLS_NAMES = frozenset({
    "ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile", "ssl_password", "ssl_cert_reqs", "ssl_check_hostname",
})  # fmt: skip
"""Of the parameters that redis-py has, those that are not ours to choose."""


class RedisUrl(NamedTuple):
    """url: for redis-py. left_out: names of parameters that are not for it."""

    url: str
    ignored_parameters: tuple[str, ...]


def parse_redis_url(url: str) -> RedisUrl:
    """A URL that works for the Redis library of Rust works here: that one passes over what it does not know, while redis-py
    fails at its first connection."""
    parts = urlsplit(url)
    known = _REDIS_NAMES | _REDIS_TLS_NAMES if parts.scheme == "rediss" else _REDIS_NAMES
    given = parse_qsl(parts.query)
    own = urlencode([(name, value) for name, value in given if name in known])
    left_out = tuple(sorted({name for name, _ in given if name not in known}))
    return RedisUrl(urlunsplit(parts._replace(query=own)), left_out)


def check_url(address: str, setting: str) -> None:
    """Raises BadRequest that names the setting."""
    fault = url_problem(address)
    if fault:
        raise BadRequest(f"{setting}: {fault}; {ESCAPING_HINT}")


def url_problem(address: str) -> str:
    """What is wrong with a URL; empty = nothing. Its scheme is for others to judge."""
    try:
        parts = urlsplit(address)
    except ValueError:
        return "the address cannot be read"
    if (
        "#" in address
        or "@" in parts.path
        or not all(map(_is_parameter, parts.query.split("&") if parts.query else ()))
    ):
        return "the address has a / # ? or @ where none can stand"
    if parts.scheme.startswith("postgres") and parts.netloc.count("@") > 1:
        return "the address has more than one @"
    if not all(map(_has_port, parts.netloc.rpartition("@")[2].split(","))):
        return f"the address has no number up to {PORT_MAX} for its port"
    if parts.scheme in ("redis", "rediss") and not _names_database(parts):
        return "the address names a Redis database that is no number, as in redis://host:6379/0"
    return ""


def _is_parameter(text: str) -> bool:
    name, equals, value = text.partition("=")
    return bool(equals) and "@" not in name and ("@" not in value or name in _NAMES)


def _has_port(host: str) -> bool:
    """Or none, which is the usual one."""
    port = host.rpartition("]")[2].partition(":")[2]
    return not port or (port.isascii() and port.isdigit() and int(port) <= PORT_MAX)


def _names_database(parts: SplitResult) -> bool:
    """Or none, which is 0."""
    numbers = (parts.path.strip("/"), dict(parse_qsl(parts.query)).get("db", ""))
    return all(not number or (number.isascii() and number.isdigit()) for number in numbers)
