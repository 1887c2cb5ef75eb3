"""Fills the settings of the StackDuck backend from StackDuck's own variables.

tq's settings come first, then the environment, then `.env` in the working directory. A configuration that
sets both store URLs takes nothing from here: it may run beside a StackDuck server that owns SERVER_ADDR.
"""

from collections.abc import Mapping
from urllib.parse import urlsplit

from tq.config.collected import Collected, Path
from tq.config.env_file import Variable, read_env_file
from tq.config.models import ApiSection, BrokerConfig, BrokerSection
from tq.config.problems import ConfigProblems, Place, problem_at
from tq.config.settings import settings_of
from tq.config.values import ADDRESS, PORT, InvalidSetting, is_service_link
from tq.telemetry.logs import get_logger

ENV_FILE = ".env"
DEFAULT_HOST, DEFAULT_PORT = "127.0.0.1", 50051
"""Where StackDuck listens by default."""
REDIS_PORT, PORT_BESIDE_REDIS = 6379, 6380

_URLS = {"DATABASE_URL": "database_url", "REDIS_URL": "redis_url"}
_ADDRESSES = ("SERVER_ADDR", "GRPC_PORT")
_KIND, _HOST, _PORT = ("backend", "kind"), ("broker", "host"), ("api", "stackduck_port")
_TCP_PORT = ("broker", "port")
_LOCAL_HOSTS, _EVERY_HOST = {"localhost", "127.0.0.1", "::1"}, {"0.0.0.0", "::"}  # noqa: S104


def apply(found: Collected, env: Mapping[str, str]) -> None:
    """Add the settings in StackDuck's variables, and their problems, to `found`.

    If the variables have no effect, warn about them instead.
    """
    if found.values.get(_KIND) != "stackduck":
        _warn_if_unselected(found, env)
        return
    _take_variables(found, env)
    _avoid_redis_port(found)


def _take_variables(found: Collected, env: Mapping[str, str]) -> None:
    urls = [name for name, key in _URLS.items() if not any(_is_given(found, path) for path in _paths(key))]
    if not urls:
        _warn_if_unused(found, env)
        return
    try:
        variables = _read([*urls, *_ADDRESSES], env)
    except ConfigProblems as error:
        found.problems += error.problems
        found.bad.update(("backend", _URLS[name]) for name in urls)
        return
    value_types = {path: field.metadata["setting"].value_type for path, field in settings_of(BrokerConfig)}
    for name in urls:
        if name in variables:
            path = ("backend", _URLS[name])
            found.put(path, value_types[path], *variables[name], name)
    _listen(found, variables)


def _paths(key: str) -> tuple[Path, Path]:
    return ("backend", key), ("backend", "stackduck", key)


def _is_given(found: Collected, path: Path) -> bool:
    return path in found.places or path in found.bad


def _read(names: list[str], env: Mapping[str, str]) -> dict[str, Variable]:
    """Return the variables that are set and not empty. Raises ConfigProblems."""
    variables = {
        name: Variable(text, Place("environment"))
        for name in names
        if (text := env.get(name)) and not (name == "GRPC_PORT" and is_service_link(text))
    }
    if unset := [name for name in names if name not in variables]:
        variables |= read_env_file(ENV_FILE, unset, env)
    return {name: variable for name, variable in variables.items() if variable.text}


def _listen(found: Collected, variables: Mapping[str, Variable]) -> None:
    """Set the host and StackDuck's port, unless they are given. SERVER_ADDR overrides GRPC_PORT."""
    host, port, place = DEFAULT_HOST, DEFAULT_PORT, Place("defaults")
    name = next((name for name in _ADDRESSES if name in variables), None)
    if name is not None:
        text, place = variables[name]
        try:
            if name == "SERVER_ADDR" and not text.strip().isdecimal():
                host, _, text = ADDRESS.read(text).rpartition(":")
            port = PORT.read(text)
        except InvalidSetting as error:
            found.problems.append(problem_at(place, name, error.text, error.remedy))
            return
    found.values.setdefault(_HOST, host.strip("[]"))
    # The gRPC port serves StackDuck's clients too.
    is_served = port != 0 and port == found.values.get(("api", "grpc_port"), ApiSection().grpc_port)
    if not is_served and not _is_given(found, _PORT):
        found.values[_PORT], found.places[_PORT] = port, place


def _avoid_redis_port(found: Collected) -> None:
    """Choose another default TCP port if the broker's own Redis uses it, even if that is down now."""
    url = next(filter(None, map(found.values.get, _paths("redis_url"))), "")
    host = str(found.values.get(_HOST, BrokerSection().host)).lower()
    if not _is_given(found, _TCP_PORT) and _has_default_port(str(url), host):
        found.values[_TCP_PORT] = PORT_BESIDE_REDIS
        get_logger("config").warning(
            "port_moved",
            f"Redis has port {REDIS_PORT}, so tq's own protocol uses {PORT_BESIDE_REDIS}; for tq-admin and"
            f" tq-worker, set TQ_BROKER_ADDR=HOST:{PORT_BESIDE_REDIS}",
        )


def _has_default_port(redis_url: str, host: str) -> bool:
    """Whether Redis is at the address where a broker on `host` would listen. No name is resolved."""
    parts = urlsplit(redis_url)
    if parts.scheme not in ("redis", "rediss") or (parts.port or REDIS_PORT) != REDIS_PORT:
        return False
    redis_host = parts.hostname or "localhost"
    if "localhost" not in (redis_host, host) and (":" in redis_host) != (":" in host):
        return False  # an IPv4 and an IPv6 listener can share a port
    is_local = redis_host in _LOCAL_HOSTS | _EVERY_HOST
    return redis_host == host or (is_local and host in _LOCAL_HOSTS | _EVERY_HOST)


def _warn_if_unselected(found: Collected, env: Mapping[str, str]) -> None:
    """Warn if the environment looks like StackDuck's and nothing asks for the native backend."""
    is_native = _is_given(found, _KIND) or _is_given(found, ("persistence", "data_dir"))
    if not is_native and env.get("DATABASE_URL") and any(map(env.get, ("REDIS_URL", *_ADDRESSES))):
        text = (
            "DATABASE_URL is not used by the native backend; for StackDuck's stores, pass --backend stackduck"
        )
        get_logger("config").warning("variable_ignored", text, variable="DATABASE_URL")


def _warn_if_unused(found: Collected, env: Mapping[str, str]) -> None:
    name = next(filter(env.get, _ADDRESSES), None)
    if name is not None and not _is_given(found, _PORT):
        text = f"{name} is not used, because the configuration sets both store URLs; set api.stackduck_port"
        get_logger("config").warning("variable_ignored", text, variable=name)
