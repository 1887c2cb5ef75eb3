"""Finds what would stop a broker from starting, without changing anything or disturbing one that runs."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from tq import host
from tq.clock import SystemClock
from tq.config import BrokerConfig, ConfigProblems, Problem
from tq.config.reach import Reach, reach_of
from tq.errors import StoreDamaged, Unsupported


def check(config: BrokerConfig, *, is_starting: bool) -> None:
    """Raise ConfigProblems with everything that would stop this broker from starting.

    is_starting: leave out the checks that the start itself is about to make.
    """
    checks: list[Callable[[BrokerConfig], object]] = [_check_platform, _check_certificates, _check_raft_files]
    if not is_starting:
        checks.append(_check_data_dir if config.backend.kind == "native" else _check_stackduck)
    problems: list[Problem] = []
    for each in checks:
        try:
            each(config)
        except ConfigProblems as found:
            problems += found.problems
    if problems:
        raise ConfigProblems(problems)


def note_on_callers(config: BrokerConfig) -> str:
    """Return a line that says so if the broker would refuse some of the addresses that can reach it."""
    if config.reach is Reach.EVERYONE or reach_of(config.broker.host) is Reach.LOOPBACK:
        return ""
    if config.reach is Reach.LOOPBACK:
        served, without_keys = "loopback", "set TQ_HOST=0.0.0.0 to serve private networks"
    else:
        served, without_keys = "private networks", "write `auth: {enabled: false}` to serve everyone"
    return f"note: without API keys, this broker serves only {served}; give it keys, or {without_keys}\n"


def _problem(setting: str, message: str) -> ConfigProblems:
    """Describe a setting's problem. message: a cause and its remedy, with a semicolon between them."""
    cause, _, remedy = message.partition("; ")
    return ConfigProblems([Problem("settings", 0, 0, setting, cause, remedy)])


def _check_platform(config: BrokerConfig) -> None:
    if config.raft.enabled and (refusal := host.refusal("a cluster node", "run a single broker, or use WSL")):
        raise _problem("raft.enabled", refusal)


def _check_certificates(config: BrokerConfig) -> None:
    if config.api.enable_tls:
        from tq.broker.auth.setup import tls_of  # deferred: like the other imports here, it is slow

        tls_of(config.api, SystemClock())


def _check_raft_files(config: BrokerConfig) -> None:
    if config.raft.enabled and config.raft.tls_cert:
        from tq.broker.reload import peer_security_of

        peer_security_of(config.raft)


def _check_data_dir(config: BrokerConfig) -> None:
    """Check the data directory.

    Permissions are left out, because another user than the broker's may run this.
    """
    from tq.broker.storage.data_dir import read_marker

    problem = partial(_problem, "persistence.data_dir")
    directory = Path(config.persistence.data_dir)
    try:
        read_marker(directory)
    except NotADirectoryError:
        raise problem(f"{directory} is a file, or inside one; choose another path") from None
    except Unsupported as error:
        raise problem(error.text) from None
    except StoreDamaged as error:
        if not config.raft.enabled:  # a member resyncs
            raise problem(error.text) from None
    except PermissionError:
        return
    except OSError as error:
        raise problem(f"{error.filename} cannot be read: {error.strerror}; check the path") from None


def _check_stackduck(config: BrokerConfig) -> None:
    import asyncio

    from tq.broker.lifecycle import CannotStart, importing_stackduck

    redis_url, database_url = config.backend.stores
    assert database_url is not None, "the configuration was checked"
    try:
        with importing_stackduck():
            import tq.broker.stackduck.backend.backend  # noqa: F401  it needs all of the extra
            from tq.broker.stackduck.stores.queue_kinds import check_queue_kind
        asyncio.run(check_queue_kind(database_url, SystemClock(), uses_redis=redis_url is not None))
    except CannotStart as error:
        raise _problem("backend", str(error)) from None
