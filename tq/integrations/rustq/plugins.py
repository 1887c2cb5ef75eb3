"""Loads job stores, engines and handlers from entry points, on demand.

    [project.entry-points."tq.rustq.storages"]      URL scheme = callable(url) -> JobStorage
    [project.entry-points."tq.rustq.engines"]       URL scheme = callable(EngineOptions) -> Engine
    [project.entry-points."tq.rustq.job_types"]     job type = async or blocking handler

The built-in Redis, RabbitMQ and tq implementations are registered the same way.
"""

from collections.abc import Callable, Iterator
from importlib.metadata import EntryPoint, entry_points
from typing import cast

from tq.errors import BadRequest
from tq.installation import install_extra
from tq.integrations.rustq.engine import Engine, EngineOptions
from tq.integrations.rustq.storage import JobStorage

STORAGES, ENGINES, JOB_TYPES = "tq.rustq.storages", "tq.rustq.engines", "tq.rustq.job_types"


def storage_of(url: str) -> JobStorage:
    """Create the store for a URL. Raises BadRequest for an unknown scheme."""
    make = cast("Callable[[str], JobStorage]", _load(STORAGES, _scheme(url), "job store"))
    return make(url)


def engine_of(options: EngineOptions) -> Engine:
    """Create the engine. Raises BadRequest unless the URLs select exactly one."""
    schemes = {_scheme(url) for url in (options.redis_url, options.amqp_url) if url}
    installed = {each.name for each in entry_points(group=ENGINES)}
    named = schemes & installed
    if len(named) != 1 or ("tq" in named and schemes != named):
        raise BadRequest(
            "a queue needs redis:// and amqp:// addresses, or tq:// alone; "
            f"got {', '.join(sorted(schemes)) or 'none'}"
        )
    make = cast("Callable[[EngineOptions], Engine]", _load(ENGINES, named.pop(), "engine"))
    return make(options)


def job_types() -> Iterator[tuple[str, Callable[[object], object]]]:
    """Yield the job type and handler of each installed entry point."""
    for each in sorted(entry_points(group=JOB_TYPES), key=lambda entry: entry.name):
        yield each.name, cast("Callable[[object], object]", _loaded(each))


def _load(group: str, scheme: str, what: str) -> object:
    found = entry_points(group=group)
    for each in found:
        if each.name == scheme:
            return _loaded(each)
    known = ", ".join(sorted({each.name for each in found})) or "none"
    raise BadRequest(f"there is no {what} for {scheme}:// addresses; installed: {known}")


def _loaded(entry: EntryPoint) -> object:
    try:
        return entry.load()
    except ImportError as error:
        raise BadRequest(f"{entry.value} cannot be imported ({error}); {install_extra('rustq')}") from error


def _scheme(url: str) -> str:
    scheme, separator, _ = url.partition("://")
    if not separator:
        raise BadRequest("an address lacks its scheme, as in redis://, amqp:// or tq://")
    return scheme.lower()
