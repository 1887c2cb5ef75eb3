"""A protection that the operator has asked for is on, or the configuration is refused."""

import json
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tq.config import ConfigProblems, load_broker
from tq.config.reach import Reach, reach_of

KEYS = [{"name": "a", "key_hash": "$2b$04$" + "a" * 53, "permissions": ["admin"]}]
TLS = {"tls_cert_path": __file__, "tls_key_path": __file__}
NODE = {"enabled": True, "secret": "a secret that is long enough", "peers": {"b": "10.0.0.2:7379"}}
TRIO = {"NODE": "n1", "PORT": "6381", "RAFT_PORT": "7381", "REST_PORT": "8081"}


@pytest.fixture
def load(tmp_path):
    def load(sections=None, env=None, **flags):
        (file := tmp_path / "tq.yaml").write_text(json.dumps(sections or {}))
        return load_broker(str(file), env, flags)

    return load


def test_the_defaults_lose_no_work():
    config = load_broker()

    assert config.persistence.dead_letter_retention_days == 0
    assert config.persistence.completed_task_retention_days == 7
    assert (config.raft.failover_grace_seconds, config.raft.form_with_all) == (30, True)
    assert config.api.stackduck_strict_retries


@pytest.mark.parametrize(
    ("reach", "addresses"),
    [
        (Reach.LOOPBACK, "127.0.0.1 127.9.9.9 ::1 [::1] ::ffff:127.0.0.1 localhost"),
        (
            Reach.PRIVATE_NETWORKS,
            "10.255.0.1 172.16.0.1 172.31.255.255 192.168.1.1 100.64.0.1 100.127.0.1 169.254.1.1 fc00::1"
            " fdff::1 fe80::1%eth0 ::ffff:10.0.0.1",
        ),
        (
            Reach.EVERYONE,
            "172.15.0.1 172.32.0.1 100.128.0.1 192.0.2.1 0.0.0.0 2001:db8::1 ::ffff:192.0.2.1 host1 ",
        ),
    ],
)
def test_each_address_needs_its_reach(reach, addresses):
    assert {reach_of(each) for each in addresses.split(" ")} == {reach}


@pytest.mark.parametrize(
    ("given", "reach"),
    [
        ({}, Reach.LOOPBACK),
        ({"env": {"TQ_HOST": ""}}, Reach.LOOPBACK),
        ({"sections": {"api": TLS | {"enable_tls": True}}}, Reach.LOOPBACK),
        ({"host": "0.0.0.0"}, Reach.PRIVATE_NETWORKS),
        ({"env": {"TQ_HOST": "0.0.0.0"}}, Reach.PRIVATE_NETWORKS),
        ({"sections": {"broker": {"host": "::"}}}, Reach.PRIVATE_NETWORKS),
        (
            {"backend": "stackduck", "env": {"DATABASE_URL": "postgres://db/d", "SERVER_ADDR": "0.0.0.0:1"}},
            Reach.PRIVATE_NETWORKS,
        ),
        ({"sections": {"auth": {"enabled": False}}}, Reach.EVERYONE),
        ({"sections": {"auth": {"enabled": True, "api_keys": KEYS}}}, Reach.EVERYONE),
        ({"sections": {"api": TLS | {"enable_tls": True, "tls_client_ca_path": __file__}}}, Reach.EVERYONE),
    ],
)
def test_the_reach_follows_from_what_was_given(load, given, reach):
    assert load(**given).reach is reach


def test_a_node_that_other_hosts_could_not_use_is_refused(load):
    node = {"raft": NODE | {"advertise": "10.0.0.1:7379"}}

    with pytest.raises(ConfigProblems, match=r"auth\.enabled.*TQ_HOST=0\.0\.0\.0"):
        load(node)
    load(node, {"TQ_HOST": "0.0.0.0"})
    load(node | {"auth": {"enabled": True, "api_keys": KEYS}})
    load({"raft": NODE | {"advertise": "localhost:7379"}})


def test_the_public_secret_of_the_trio_works_only_on_loopback():
    trio = str(ROOT / "config/trio.yaml")

    load_broker(trio, TRIO)
    with pytest.raises(ConfigProblems, match="the sample's secret"):
        load_broker(trio, TRIO, {"raft-bind": "0.0.0.0:7381", "raft-advertise": "127.0.0.1:7381"})


@pytest.mark.parametrize(
    ("section", "settings", "switch"),
    [
        ("auth", {"api_keys": KEYS}, "enabled"),
        ("api", TLS, "enable_tls"),
        ("raft", {"peers": NODE["peers"]}, "enabled"),
    ],
)
def test_a_protection_without_its_switch_is_refused_unless_that_is_false(load, section, settings, switch):
    with pytest.raises(ConfigProblems, match=f"`{switch}: true` under `{section}`"):
        load({section: settings})

    assert getattr(getattr(load({section: settings | {switch: False}}), section), switch) is False


@pytest.mark.parametrize(
    ("variable", "remedy"),
    [
        ("TQ_AUTH_ENABLED=true", "--auth-enabled"),
        ("TQ_AUTH_ENABLED=ture", "--auth-enabled"),
        ("TQ_AUTH__ENABLED=1", "--auth-enabled"),
        ("TQ_ENABLE_AUTH=true", "--auth-enabled"),
        ("tq_auth_enable=true", "--auth-enabled"),
        ("TQ_API_KEYS=a,b", "auth.api_keys"),
        ("TQ_BACKUP_DIRECTORY=s3://b/x", "TQ_BACKUP_DIR"),
        ("TQ_BACKUP_URL=s3://b/x", "TQ_BACKUP_DIR"),
        ("TQ_BACKUPS_DIR=/b", "TQ_BACKUP_DIR"),
        ("TQ_DATADIR=/d", "TQ_DATA_DIR"),
        ("TQ_PERSISTENCE_DATA_DIR=/d", "TQ_DATA_DIR"),
        ("TQ_COMPLETED_TASK_RETENTION_DAYS=90", "--persistence-completed-task-retention-days"),
        ("TQ_TLS_ENABLED=true", "--api-enable-tls"),
        ("TQ_TLS_CERT_FILE=/c", "TQ_TLS_CERT"),
        ("TQ_TLS_CLIENT_CA=/c", "--api-tls-client-ca-path"),
        ("TQ_RAFT_TLS_CA=/c", "--raft-tls-ca"),
        ("TQ_RAFT_ENABLED=true", "--raft-enabled"),
    ],
)
def test_a_variable_that_tq_would_ignore_is_refused(load, variable, remedy):
    name, value = variable.split("=")

    with pytest.raises(ConfigProblems, match=f"{name}: tq reads no such variable; .*{remedy}"):
        load(env={name: value})


def test_the_variables_of_other_programs_are_left_alone(load):
    names = """API_KEY API_KEY2 API_KEY_CI BROKER_ADDR TLS TLS_CA TLS_CA_FILE TLS_INSECURE APP DATABASE
        RAFT_SECRET KEY_HASH_CI AUTH_TOKEN BACKUP_KEY SERVICE_HOST BACKUP_SERVICE_HOST BACKUP_PORT AUTH_PORT
        OFFLOAD DATA_PORT PEERS_PORT_7379_TCP"""

    assert load(env={f"TQ_{name}": "x" for name in names.split()} | {"AUTH_ENABLED": "true"}) == load()


def test_a_variable_is_accepted_if_it_is_empty_named_by_the_file_or_in_effect(load, tmp_path):
    load(env={"TQ_AUTH_ENABLED": ""})
    load(env={"TQ_AUTH_ENABLED": "false", "TQ_DURABILITY": "strict"})
    load({"backup": {"directory": "${TQ_BACKUP_DIRECTORY}/tq"}}, {"TQ_BACKUP_DIRECTORY": "/b"})

    (file := tmp_path / "comment.yaml").write_text("broker: {}  # ${TQ_AUTH_ENABLED}")
    with pytest.raises(ConfigProblems, match="TQ_AUTH_ENABLED"):
        load_broker(str(file), {"TQ_AUTH_ENABLED": "true"})


@pytest.mark.parametrize("flag", ["data-dir", "backup-dir"])
@pytest.mark.parametrize("path", ["$HOME/tq", "/srv/${HOME}", "/srv/$(HOME)"])
def test_a_path_with_a_variable_that_nothing_expands_is_refused(load, flag, path):
    with pytest.raises(ConfigProblems, match=r"HOME is not expanded.*\$\{HOME\}"):
        load(**{flag: path})


def test_data_that_is_already_in_such_a_directory_is_pointed_out(load, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("$HOME").mkdir()

    with pytest.raises(ConfigProblems, match="first move its contents"):
        load(**{"data-dir": "$HOME"})
