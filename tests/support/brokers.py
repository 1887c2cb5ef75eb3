"""Real brokers and clusters for tests, with timeouts that a busy machine does not reach.

A test of a timeout, or one that waits for a killed worker's tasks, sets its own.
"""

import json
import os
from contextlib import closing

import bcrypt

from lab import processes
from lab.cluster import Brokers
from lab.network import Direct

NAMES = ("n1", "n2", "n3")
GRACE_S = 120
"""How long a disconnected worker keeps its tasks: enough for it to reconnect, or to report its crash."""
SHORT_GRACE_S = 5
"""The broker's default, for tests that wait for the grace period to end."""
ELECTION_MS = 5_000
SHORT_ELECTION_MS = 2_000
"""For tests that wait until a node gives up on finding a leader, which takes several election timeouts."""
NEVER_FORKED = (
    *("tests/system/e2e/", "tests/system/broker/api/tcp/", "tests/system/broker/test_memory_budget.py"),
    "tests/system/broker/test_resource_limits.py::test_large_requests",
    *("tests/system/broker/api/test_slow_clients.py", "tests/system/broker/auth/"),
)
"""These test the command's start, exit, limits or memory. Other tests get a quicker `ForkedBroker`."""


def start_broker(directory, *arguments, grace_s=GRACE_S, settings=None, **options):
    """Like `lab.processes.start_broker`. `settings` are sections of its configuration.

    A test that passes `--config` gets exactly that file instead.
    """
    directory.mkdir(parents=True, exist_ok=True)
    config = directory / "test-settings.json"
    config.write_text(json.dumps(_with_grace(settings or {}, grace_s)))
    options.setdefault("may_fork", _may_fork())
    return processes.start_broker(directory, *arguments, env={"TQ_CONFIG": str(config)}, **options)


def define_cluster(
    directory,
    stack,
    *,
    names=NAMES,
    network=None,
    grpc=False,
    election_ms=ELECTION_MS,
    sections=lambda name: {},
    **options,
):
    """Brokers that serve REST, of which none is started yet. `stack` kills them when it closes.

    Names after the first three are not founders. `grpc` slows every start.
    """
    network = network or stack.enter_context(closing(Direct(names, rest=True, grpc=grpc)))
    options.setdefault("may_fork", _may_fork())
    brokers = Brokers(
        directory,
        network,
        names,
        founders=NAMES,
        election_ms=election_ms,
        sections=lambda name: _with_grace(sections(name), GRACE_S),
        **options,
    )
    return stack.enter_context(closing(brokers))


def start_cluster(directory, stack, **options):
    """Like `define_cluster`, but the founders are running and have caught up with their leader."""
    brokers = define_cluster(directory, stack, **options)
    brokers.form()
    return brokers


def write_admin_keys(config, *keys):
    """Write a configuration file with which a broker accepts only these API keys."""
    hashes = {key: bcrypt.hashpw(key.encode(), bcrypt.gensalt(4)).decode() for key in keys}
    listed = [{"name": key, "key_hash": each, "permissions": ["admin"]} for key, each in hashes.items()]
    config.write_text(json.dumps({"auth": {"enabled": True, "api_keys": listed}}))


def _may_fork():
    test = os.environ.get("PYTEST_CURRENT_TEST")
    return test is not None and not test.startswith(NEVER_FORKED)


def _with_grace(sections, grace_s):
    return {**sections, "broker": {"session_grace_seconds": grace_s, **sections.get("broker", {})}}
