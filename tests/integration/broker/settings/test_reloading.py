"""After a reload, every changed setting has taken effect or is named in `restart_needed`."""

import asyncio
import ssl
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path

import httpx
import pytest

from lab.ports import ReservedPort
from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.replication.transports import RecordingCallbacks, transport
from tests.integration.broker.settings.table import (
    SECRET,
    TOKEN,
    TYPES,
    api_key,
    boundaries,
    clustered,
    standalone,
    started,
    validated,
    write,
)
from tests.support.logged import logged
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.reload import RELOADED, reload_when_asked
from tq.broker.replication.transport.security import load_peer_security
from tq.config import load_broker

SETTINGS = list(dict.fromkeys(name.partition("[]")[0] for name in TYPES))
"""A list of sections is replaced as a whole, so it is one setting."""
NEW_SECRET = "another-secret-of-the-test-cluster"
DATABASE_URL, REDIS_URL = "postgres://127.0.0.1:1/tq", "redis://127.0.0.1:1"
STANDALONE = {"raft.enabled": False}
STACKDUCK = {**STANDALONE, "backup.directory": None, "backend.database_url": DATABASE_URL}
NO_RAFT_TLS = {"raft.tls_ca": None, "raft.tls_cert": None, "raft.tls_key": None}


class Broker:
    """A cluster node with keys, mutual TLS and backups. The test plays its peer."""

    def __init__(self, directory, own, peer):
        self.directory = directory
        self.peer_port = peer.number
        self.old, self.new = Authority(directory, "old"), Authority(directory, "new")
        self.pair = self.old.issue("broker")
        self.settings = standalone(directory) | clustered(own.address, peer.address)
        self.settings |= {
            "auth.enabled": True,
            "auth.api_keys": [api_key()],
            "api.enable_tls": True,
            "api.tls_cert_path": self.pair.cert,
            "api.tls_key_path": self.pair.key,
            "api.tls_client_ca_path": self.old.path,
            "raft.tls_ca": self.old.path,
            "raft.tls_cert": self.pair.cert,
            "raft.tls_key": self.pair.key,
            "backup.directory": str(directory / "backups"),
        }

    @asynccontextmanager
    async def running(self):
        self.config = validated(self.directory, self.settings)
        self._requested = asyncio.Event()
        load = partial(load_broker, write(self.directory, self.settings))
        with logged("info") as self._log:
            async with started(self.config) as (node, self.addresses):
                task = asyncio.create_task(reload_when_asked(self._requested, self.config, load, node.reload))
                try:
                    yield
                finally:
                    task.cancel()
                    await asyncio.wait([task])

    async def reload(self, changes, outcome="reloaded"):
        """Reload the first settings with these changes, and return those that need a restart."""
        write(self.directory, self.settings | changes)
        seen = len(self._log.lines())
        self._requested.set()
        ends = await async_wait_until(
            lambda: [line for line in self._log.lines()[seen:] if line["event"].startswith("reload")]
        )
        assert ends[0]["event"] == outcome, ends
        waiting = [line for line in self._log.lines()[seen:] if line["event"] == "restart_needed"]
        return [name for line in waiting for name in line["settings"]]

    async def admits(self, token=TOKEN, *, trusting=None, signed_by=None):
        """Whether a new connection gets as far as the API, with this key and these authorities."""
        context = (trusting or self.old).trusting((signed_by or self.old).issue("client"))
        async with httpx.AsyncClient(verify=context, timeout=DEADLINE_S) as http:
            try:
                answer = await http.get(
                    f"https://{self.addresses['rest']}/metrics", headers={"authorization": f"Bearer {token}"}
                )
            except httpx.TransportError, ssl.SSLError:
                return False
        return answer.is_success

    @asynccontextmanager
    async def connected_peer(self, **raft):
        """Connect as `n2`, with these differences from the node's first Raft settings."""
        callbacks = RecordingCallbacks()
        peer = transport("n2", callbacks)
        peer.security = load_peer_security(replace(self.config.raft, **raft))
        await peer.open("127.0.0.1", self.peer_port)
        try:
            peer.set_peers([("n1", self.addresses["raft"])])
            await async_wait_until(lambda: callbacks.peers, what=lambda: self._log.text)
            yield callbacks
        finally:
            await peer.close()

    async def wait_for_event(self, *events):
        await async_wait_until(lambda: any(map(self._log.lines, events)), what=lambda: self._log.text)


@pytest.fixture
def broker(tmp_path):
    with ReservedPort() as own, ReservedPort() as peer:
        yield Broker(tmp_path, own, peer)


def changes_of(name, broker):
    """Return valid changes that give the setting another value, with the others that this requires."""
    pair = broker.new.issue("changed")
    written = {
        "broker.host": {name: "localhost"},
        "persistence.data_dir": {name: str(broker.directory / "other")},
        "persistence.durability": {name: "relaxed", **STANDALONE},
        "broker.max_cluster_version": {name: 65_535},
        "raft.node_id": {name: "n3"},
        "raft.bind": {name: "127.0.0.1:1"},
        "raft.advertise": {name: "127.0.0.1:1"},
        "raft.peers": {name: {"n3": "127.0.0.1:1"}},
        "raft.election_timeout_ms": {name: 2000},
        "raft.tls_ca": {name: broker.new.path},
        "raft.tls_cert": {name: pair.cert, "raft.tls_key": pair.key},
        "raft.tls_key": {name: pair.key, "raft.tls_cert": pair.cert},
        "api.enable_tls": {name: False, "api.tls_client_ca_path": None},
        "backend.kind": {name: "stackduck", **STACKDUCK},
        "backend.redis_url": {name: REDIS_URL, **STACKDUCK},
        "backend.database_url": STACKDUCK,
        "backend.stackduck.redis_url": {name: REDIS_URL, **STACKDUCK},
        "backend.stackduck.database_url": {name: DATABASE_URL, **STACKDUCK},
        "backup.directory": {name: str(broker.directory / "other")},
        "alerts.webhook_url": {name: "http://127.0.0.1:1/hook"},
        "alerts.heartbeat_url": {name: "http://127.0.0.1:1/ping"},
    }
    if name in written:
        return written[name]
    current = reduce(getattr, name.split("."), broker.config)
    others = [value for value in boundaries(TYPES[name]) if value != current]
    assert others, f"give {name} another value in `changes_of`"
    return {name: others[0]}


async def test_every_setting_that_does_not_reload_is_named(broker):
    async with broker.running():
        for name in SETTINGS:
            if name not in RELOADED:
                assert name in await broker.reload(changes_of(name, broker))
        assert await broker.reload({}) == []


async def replace_keys(broker):
    assert await broker.reload({"auth.api_keys": [api_key("new-token")]}) == []
    assert await broker.admits("new-token")
    assert not await broker.admits(TOKEN)


async def replace_certificate(broker):
    pair = broker.new.issue("broker")
    assert await broker.reload({"api.tls_cert_path": pair.cert, "api.tls_key_path": pair.key}) == []
    assert await broker.admits(trusting=broker.new)


async def replace_client_ca(broker):
    assert await broker.reload({"api.tls_client_ca_path": broker.new.path}) == []
    assert await broker.admits(signed_by=broker.new)
    assert not await broker.admits(signed_by=broker.old)


async def replace_secret(broker):
    async with broker.connected_peer() as earlier:
        assert await broker.reload({"raft.secret": NEW_SECRET}) == []
        await async_wait_until(lambda: earlier.gone)
        await broker.wait_for_event("peer_refused", "refused_by_peer")
    async with broker.connected_peer(secret=NEW_SECRET):
        pass


async def add_second_secret(broker):
    assert await broker.reload({"raft.second_secret": NEW_SECRET}) == []
    async with broker.connected_peer(secret=NEW_SECRET, second_secret=SECRET):
        pass


EFFECTS = {
    "auth.api_keys": replace_keys,
    "api.tls_cert_path": replace_certificate,
    "api.tls_key_path": replace_certificate,
    "api.tls_client_ca_path": replace_client_ca,
    "raft.secret": replace_secret,
    "raft.second_secret": add_second_secret,
}


@pytest.mark.parametrize("name", RELOADED)
async def test_every_other_setting_takes_effect(broker, name):
    async with broker.running():
        await EFFECTS[name](broker)


@pytest.mark.parametrize("case", ["keys off", "TLS off", "cluster off", "TLS instead of a secret"])
async def test_a_reloadable_setting_is_named_when_another_change_keeps_it_from_taking_effect(broker, case):
    pair = broker.new.issue("broker")
    changes = {
        "keys off": {"auth.enabled": False, "auth.api_keys": [api_key("new-token")]},
        "TLS off": {
            "api.enable_tls": False,
            "api.tls_cert_path": pair.cert,
            "api.tls_key_path": pair.key,
            "api.tls_client_ca_path": None,
        },
        "cluster off": {**STANDALONE, "raft.secret": NEW_SECRET, "raft.second_secret": SECRET},
        "TLS instead of a secret": {"raft.secret": None}
        | {name: broker.settings[name] for name in NO_RAFT_TLS},
    }[case]
    broker.settings |= NO_RAFT_TLS
    async with broker.running():
        assert sorted(await broker.reload(changes)) == sorted(changes)
        assert await broker.admits()
        async with broker.connected_peer():
            pass


async def test_a_change_that_needs_a_restart_does_not_bring_back_a_replaced_secret(broker):
    certificates = {name: broker.settings[name] for name in NO_RAFT_TLS}
    broker.settings |= NO_RAFT_TLS
    async with broker.running():
        await broker.reload({"raft.secret": NEW_SECRET})
        assert "raft.secret" in await broker.reload({"raft.secret": None, **certificates})
        async with broker.connected_peer(secret=NEW_SECRET):
            pass


async def test_a_ca_that_is_removed_from_the_raft_file_is_no_longer_trusted(broker):
    both = broker.directory / "both.pem"
    both.write_text(Path(broker.old.path).read_text() + Path(broker.new.path).read_text())
    broker.settings["raft.tls_ca"] = str(both)
    removed = broker.new.issue("peer")
    async with broker.running():
        async with broker.connected_peer(tls_cert=removed.cert, tls_key=removed.key) as earlier:
            both.write_text(Path(broker.old.path).read_text())
            assert await broker.reload({}) == []
            await async_wait_until(lambda: earlier.gone)
            await broker.wait_for_event("peer_unreachable")  # by then, each side has dialled the other
            assert len(earlier.peers) == len(earlier.gone)
        async with broker.connected_peer():
            pass


async def test_a_reload_with_an_unusable_raft_certificate_changes_nothing(broker):
    broker.settings["raft.tls_ca"] = broker.new.path
    async with broker.running():
        Path(broker.new.path).write_text("not a certificate")
        await broker.reload({"auth.api_keys": [api_key("new-token")]}, outcome="reload_refused")
        assert await broker.admits(TOKEN)
