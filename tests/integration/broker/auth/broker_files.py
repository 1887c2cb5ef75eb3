"""Write a configuration with API keys and TLS, and run a broker process on it."""

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from lab.processes import Process, broker_address, wait_until
from tests.integration.broker.auth.keyring import hash_of
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq.broker.auth.tls import TlsFiles

TOKENS = {
    "ops": ("ops-token-1", "admin"),
    "ci": ("ci-token-2", "submit_tasks, read_tasks"),
    "worker": ("worker-token-3", "work_tasks"),
}
"""Token and permissions by key name."""


def write_config(
    directory: Path,
    tokens: Mapping[str, tuple[str, str]],
    files: TlsFiles | None = None,
    more: str = "",
) -> Path:
    """`tokens` has the form of TOKENS. `more` is extra YAML."""
    lines = [more, "auth:", "  enabled: true", "  api_keys:"]
    for name, (token, permissions) in tokens.items():
        lines += [
            f"    - name: {name}",
            f"      key_hash: '{hash_of(token)}'",
            f"      permissions: [{permissions}]",
            "      rate_limit_per_second: null",
        ]
    if files is not None:
        lines += ["api:", "  enable_tls: true", f"  tls_cert_path: {files.cert_path}"]
        lines += [f"  tls_key_path: {files.key_path}"]
        if files.client_ca_path:
            lines += [f"  tls_client_ca_path: {files.client_ca_path}"]
    path = directory / "tq.yaml"
    path.write_text("\n".join(lines) + "\n")
    return path


@contextmanager
def running(directory: Path, config: Path, *arguments: str) -> Iterator[tuple[Process, str]]:
    """Start a broker and yield it with its address once it is ready."""
    with start_broker(directory, "--config", str(config), *arguments) as broker:
        yield broker, broker_address(broker)


def reload(broker: Process) -> list[dict[str, object]]:
    """Send SIGHUP, wait for the reload and return its log lines. The last one is the outcome."""
    before = len(_reloads(broker))
    seen = len(list(broker.events()))
    os.kill(broker.pid, signal.SIGHUP)
    wait_until(
        lambda: len(_reloads(broker)) > before,
        DEADLINE_S,
        what=lambda: f"no end of the reload\n{broker.log_tail()}",
    )
    return list(broker.events())[seen:]


def _reloads(broker: Process) -> list[object]:
    ends = ("reloaded", "reload_refused", "reload_failed")
    return [line for line in broker.events() if line.get("event") in ends]
