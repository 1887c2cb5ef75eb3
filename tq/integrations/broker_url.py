"""The `tq://:KEY@host:port,host:port/NAMESPACE?tls=1` URL with which frameworks name a broker."""

import os
import ssl
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

from tq.client.tls import context_of_environment
from tq.errors import BadRequest
from tq.model.credentials import optional_key
from tq.model.namespaces import NAME_RULE, name_error
from tq.model.parsing import FALSE_WORDS, SCHEME, TRUE_WORDS, Location, parse_addresses
from tq.model.urls import ESCAPING_HINT


class BrokerUrl(NamedTuple):
    """Arguments for `App`, where None leaves a setting to the environment, and the other query options.

    The addresses include the namespace.
    """

    addresses: tuple[str, ...]
    api_key: str | None
    tls: ssl.SSLContext | bool | None
    options: dict[str, str]


def parse_broker_url(url: str, options: Collection[str] = ()) -> BrokerUrl:
    """Parse a URL that may have these options besides `tls`. Raises BadRequest, never quoting the key."""
    if not isinstance(url, str) or not url.lower().startswith(SCHEME):
        raise BadRequest(f"a broker URL starts with {SCHEME}, as in {SCHEME}b1:6379,b2:6379")
    credentials, _, rest = url[len(SCHEME) :].rpartition("@")
    user, _, key = credentials.partition(":")
    if user:
        raise BadRequest(f"tq has no user names; write {SCHEME}:KEY@host:port, and {ESCAPING_HINT}")
    location, _, query = rest.partition("?")
    hosts, _, path = location.partition("/")
    if hosts.startswith(":"):
        raise BadRequest(f"the broker URL names no host; write {SCHEME}:KEY@host:port")
    namespace = unquote(path).strip("/")  # RabbitMQ's default virtual host is written / or %2F
    if namespace and name_error(namespace):
        raise BadRequest(f"the path of the broker URL is a namespace, whose name has {NAME_RULE}")
    given = dict(parse_qsl(query, keep_blank_values=True))
    if unknown := sorted(given.keys() - {"tls", *options}):
        valid = ", ".join(sorted({"tls", *options}))
        raise BadRequest(f"the broker URL has no option {unknown[0]!r}; valid options: {valid}")
    tls = _tls(given.pop("tls", None))
    api_key = optional_key(unquote(key), "the key in the broker URL")
    return BrokerUrl(Location(parse_addresses(hosts), namespace).urls, api_key, tls, given)


def _tls(word: str | None) -> ssl.SSLContext | bool | None:
    if word is None:
        return None
    if word.lower() in TRUE_WORDS:
        return context_of_environment(os.environ) or True
    if word.lower() in FALSE_WORDS:
        return False
    raise BadRequest(f"the broker URL has tls={word!r}; write tls=1 or tls=0")
