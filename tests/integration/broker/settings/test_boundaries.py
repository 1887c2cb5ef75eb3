"""Every boundary value that validates also starts a broker, which then accepts a task.

The cases come from the models, so a new setting is included. Independent settings share a start.
"""

import os
from contextlib import suppress
from dataclasses import replace
from uuid import uuid4

import httpx
import pytest

from lab.ports import ReservedPort
from tests.integration.broker.settings.table import (
    TOKEN,
    TYPES,
    api_key,
    boundaries,
    clustered,
    standalone,
    started,
    validated,
)
from tests.support.brokers import ELECTION_MS
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.config import ConfigProblems, values
from tq.config.validation import HEARTBEATS_PER_ELECTION_MIN
from tq.telemetry import logs
from tq.version import FLOOR_VERSION

BOUNDARIES = {name: found for name, value_type in TYPES.items() if (found := boundaries(value_type))}
BOUNDARIES["broker.max_cluster_version"][1] = FLOOR_VERSION
PORTS = [name for name in BOUNDARIES if boundaries(values.PORT) == BOUNDARIES[name]]
ELECTION, HEARTBEAT = "raft.election_timeout_ms", "raft.heartbeat_interval_ms"
RESERVE = "persistence.disk_reserve_bytes"
KEY_RATE = "auth.api_keys[].rate_limit_per_second"
PERMISSIONS = ("auth.api_keys[].permissions", "auth.api_keys[].users[].permissions")
SWITCHES = ("raft.enabled", "raft.join", "auth.enabled", "api.enable_tls", "backend.kind")
"""Each needs other settings or servers, and has its own tests."""

SHARED = {
    name: found
    for name, found in BOUNDARIES.items()
    if name not in (*PORTS, ELECTION, HEARTBEAT, *PERMISSIONS, *SWITCHES)
} | {RESERVE: BOUNDARIES[RESERVE][:-1]}
ROWS = [
    {name: found[row % len(found)] for name, found in SHARED.items()}
    for row in range(max(map(len, SHARED.values())))
]
"""Together they hold every value of SHARED."""


@pytest.fixture
def loop_kind():
    return "grpc"


async def submit(config, retried=(503, 504)):
    """Start a broker and return its first answer to a submit whose status is not in `retried`."""
    task = {"task_type": "t", "task_id": str(uuid4())}
    with logged() as log:
        logs.configure(config.monitoring.log_level, config.monitoring.log_format, log.stream)
        async with (
            started(config) as (_, addresses),
            httpx.AsyncClient(
                base_url=f"http://{addresses['rest']}", timeout=DEADLINE_S, verify=False
            ) as http,
        ):

            async def answered():
                with suppress(httpx.TransportError):  # a busy machine can miss the lowest timeouts
                    answer = await http.post(
                        "/api/v1/tasks", json=task, headers={"authorization": f"Bearer {TOKEN}"}
                    )
                    return None if answer.status_code in retried else answer

            return await async_wait_until(answered, what=lambda: log.text)


async def submit_to_cluster(directory, settings):
    """The node is the only member, so it needs no peer to answer within the lowest timeouts."""
    with ReservedPort() as own, ReservedPort() as peer:
        config = validated(directory, standalone(directory) | clustered(own.address, peer.address) | settings)
        return await submit(replace(config, raft=replace(config.raft, peers=())))


@pytest.mark.parametrize("row", range(len(ROWS)))
async def test_a_standalone_broker_serves_at_the_boundaries(tmp_path, row):
    """It has scheduled backups and no keys."""
    settings = standalone(tmp_path) | ROWS[row]
    settings |= {"backup.directory": str(tmp_path / "backups"), "backup.log_interval_seconds": None}
    del settings[KEY_RATE]
    answer = await submit(validated(tmp_path, settings))
    assert answer.is_success, answer.text


@pytest.mark.parametrize("row", range(len(ROWS)))
async def test_a_cluster_node_serves_at_the_boundaries(tmp_path, row):
    """It has a continuous backup and keys."""
    settings = ROWS[row] | {ELECTION: ELECTION_MS, "persistence.durability": "strict"}
    key = api_key(rate_limit_per_second=settings.pop(KEY_RATE))
    settings |= {"auth.enabled": True, "auth.api_keys": [key]}
    settings |= {"backup.directory": (tmp_path / "backups").as_uri()}
    answer = await submit_to_cluster(tmp_path, settings)
    assert answer.is_success, answer.text


def raft_timings():
    """Return the corners of the valid pairs of election timeout and heartbeat interval."""
    (shortest, longest), (fastest, slowest) = BOUNDARIES[ELECTION], BOUNDARIES[HEARTBEAT]
    return [
        (shortest, fastest),
        (shortest, shortest // HEARTBEATS_PER_ELECTION_MIN),
        (slowest * HEARTBEATS_PER_ELECTION_MIN, slowest),
        (longest, slowest),
        (longest, fastest),
    ]


@pytest.mark.parametrize(("election_ms", "heartbeat_ms"), [*raft_timings(), (300, 100), (400, 100)])
async def test_a_cluster_node_serves_with_any_valid_raft_timing(tmp_path, election_ms, heartbeat_ms):
    answer = await submit_to_cluster(tmp_path, {ELECTION: election_ms, HEARTBEAT: heartbeat_ms})
    assert answer.is_success, answer.text


def test_an_election_timeout_below_the_boundary_is_refused(tmp_path):
    with pytest.raises(ConfigProblems, match="use at least 300"):
        validated(tmp_path, {ELECTION: 299, HEARTBEAT: 100})


@pytest.mark.parametrize("name", PORTS)
async def test_each_listener_can_have_the_highest_port(tmp_path, name):
    lowest, highest = BOUNDARIES[name]
    # An address of this process alone, since other test runs want the same port.
    host = ".".join(map(str, (127, *os.getpid().to_bytes(3))))
    settings = standalone(tmp_path) | dict.fromkeys(PORTS, lowest) | {name: highest, "broker.host": host}
    async with started(validated(tmp_path, settings)) as (_, addresses):
        assert len(set(addresses.values())) == len(PORTS)
        assert f"{host}:{highest}" in addresses.values()


async def test_a_reserve_larger_than_the_disk_rejects_tasks_and_says_why(tmp_path):
    config = validated(tmp_path, standalone(tmp_path) | {RESERVE: BOUNDARIES[RESERVE][-1]})
    answer = await submit(config, retried=())
    assert answer.is_error
    assert "disk" in answer.text


async def test_a_key_and_a_user_rule_can_have_any_permission(tmp_path):
    of_keys, of_rules = (BOUNDARIES[name] for name in PERMISSIONS)
    keys = [api_key(each[0], name=each[0], permissions=each) for each in of_keys]
    rules = [{"user": each[0], "permissions": each} for each in of_rules]
    keys = [api_key(), api_key("proxy", name="proxy", users=rules), *keys]
    settings = standalone(tmp_path) | {"auth.enabled": True, "auth.api_keys": keys}
    answer = await submit(validated(tmp_path, settings))
    assert answer.is_success, answer.text
