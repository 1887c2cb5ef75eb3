"""Reload API keys, Raft secrets and certificates on SIGHUP.

Other settings need a restart. An invalid configuration is logged and changes nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable

from tq.broker.replication.transport.security import PeerSecurity, load_peer_security
from tq.config import BrokerConfig, ConfigProblems, Problem, RaftSection, differences
from tq.config.reach import Reach
from tq.panics import failures
from tq.telemetry.logs import get_logger

_KEYS = ("auth.api_keys",)
_CERTIFICATES = ("api.tls_cert_path", "api.tls_key_path", "api.tls_client_ca_path")
_SECRETS = ("raft.secret", "raft.second_secret")
RELOADED = (*_KEYS, *_CERTIFICATES, *_SECRETS)
"""The reloadable settings. Each waits for the restart if its feature is being turned on or off."""

_log = get_logger("broker")


async def reload_when_asked(
    requested: asyncio.Event,
    running: BrokerConfig,
    load: Callable[[], BrokerConfig],
    use: Callable[[BrokerConfig], Awaitable[None]],
) -> None:
    """Reload each time `requested` is set, until cancelled.

    `load` reads the configuration in a thread, and `use` applies it. Both may raise ConfigProblems.
    """
    while True:
        await requested.wait()
        requested.clear()
        try:
            config = await asyncio.to_thread(load)
            await use(config)
        except ConfigProblems as problems:
            for problem in problems.problems:
                _log.error("reload_refused", f"{problem}; nothing was changed", path=problem.path)
            continue
        except failures() as error:  # later reloads must still work
            _log.error("reload_failed", "the reload failed and may be incomplete", exc_info=error)
            continue
        waiting = _waiting_for_a_restart(running, config)
        if waiting:
            text = f"{', '.join(waiting)} changed in the configuration; that takes effect with a restart"
            _log.warning("restart_needed", text, settings=waiting)
        _log.info("reloaded", "reloaded API keys and certificates", keys=len(config.auth.api_keys))


def peer_security_of(raft: RaftSection) -> PeerSecurity:
    """Load the Raft secrets and certificates. Raises ConfigProblems for unusable files."""
    try:
        return load_peer_security(raft)
    except OSError as error:
        text = f"the certificates cannot be used: {error.strerror or error}"
        remedy = "provide the certificate, its key and its CA as PEM files"
        raise ConfigProblems([Problem("settings", 0, 0, "raft.tls_cert", text, remedy)]) from error


def can_reload_secrets(running: RaftSection, wanted: RaftSection) -> bool:
    """Whether the Raft secrets can be reloaded.

    Not while the cluster is being turned on or off, nor if peers would then be unauthenticated.
    """
    return running.enabled and wanted.enabled and bool(wanted.secret or running.tls_ca)


def _waiting_for_a_restart(running: BrokerConfig, config: BrokerConfig) -> list[str]:
    held_back: list[str] = []
    if running.auth.enabled != config.auth.enabled:
        held_back += _KEYS
    if running.api.enable_tls != config.api.enable_tls:
        held_back += _CERTIFICATES
    if (running.api.tls_client_ca_path is None) != (config.api.tls_client_ca_path is None):
        held_back.append("api.tls_client_ca_path")
    if (running.raft.enabled or config.raft.enabled) and not can_reload_secrets(running.raft, config.raft):
        held_back += _SECRETS
    waiting = [path for path in differences(running, config) if path not in RELOADED or path in held_back]
    if running.reach != config.reach and not waiting:  # a setting was added or removed with its default value
        waiting.append("auth.enabled" if Reach.EVERYONE in (running.reach, config.reach) else "broker.host")
    return waiting
