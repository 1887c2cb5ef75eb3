"""Valid configuration values, their sources and their precedence."""

import argparse
import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.paths import ROOT
from tq.config import BrokerConfig, ConfigProblems, Peer, WorkerConfig, flags_of, load_broker, load_worker
from tq.config.flags import add_flags
from tq.config.models import PERMISSIONS, File
from tq.config.reference import reference
from tq.config.settings import differences, settings_of

HASH = "$2b$12$" + "a" * 53
CONTRACT = f"""
broker:      {{host: 0.0.0.0, port: 6379, max_connections: 1000, queue_depth_threshold: 100000}}
persistence: {{data_dir: ./data, durability: strict, wal_sync_interval_ms: 0,
              completed_task_retention_days: 7}}
raft:        {{enabled: false, node_id: node1, bind: 0.0.0.0:7379, advertise: host1:7379,
              peers: {{node2: host2:7379, node3: host3:7379}},
              election_timeout_ms: 1000, heartbeat_interval_ms: 100,
              secret: sixteen characters, tls_ca: null, tls_cert: null, tls_key: null}}
api:         {{rest_port: 8080, grpc_port: 9090, enable_tls: false, tls_cert_path: null, tls_key_path: null}}
auth:        {{enabled: false, api_keys: [{{name: ci, key_hash: "{HASH}",
              permissions: [submit_tasks, read_tasks],
              rate_limit_per_second: 100}}]}}
monitoring:  {{prometheus_port: null, log_level: info, log_format: json}}
worker:      {{concurrency: auto, heartbeat_interval_secs: 15, graceful_shutdown_timeout_secs: 60}}
backend:     {{kind: native}}
"""


def file_with(text: str, tmp_path: Path) -> str:
    file = tmp_path / "tq.yaml"
    file.write_text(text)
    return str(file)


def test_the_contracts_file_loads_for_broker_and_worker(tmp_path: Path) -> None:
    file = file_with(CONTRACT, tmp_path)

    broker, worker = load_broker(file), load_worker(file)

    assert broker.raft.peers == (Peer("node2", "host2:7379"), Peer("node3", "host3:7379"))
    assert broker.auth.api_keys[0].permissions == ("submit_tasks", "read_tasks")
    assert broker.auth.api_keys[0].rate_limit_per_second == 100
    assert worker.worker.concurrency == "auto"


def test_the_contracts_values_are_the_defaults(tmp_path: Path) -> None:
    plain = re.sub(r"raft:.*?\n(?=api)|auth:.*?\n(?=monitoring)", "", CONTRACT, flags=re.DOTALL)
    assert load_broker() == BrokerConfig()
    assert list(differences(load_broker(file_with(plain, tmp_path)), BrokerConfig())) == []
    assert load_worker(file_with(plain, tmp_path)) == load_worker() == WorkerConfig()


@pytest.mark.parametrize(
    "text", ["", "# nothing\n", "---\n", "null", "broker:\nauth:\n  api_keys:\n", "\ufeffbroker: {}"]
)
def test_an_empty_file_or_section_leaves_the_defaults(text: str, tmp_path: Path) -> None:
    assert load_broker(file_with(text, tmp_path)) == BrokerConfig()


def test_a_flag_beats_the_environment_which_beats_the_file_which_beats_the_default(tmp_path: Path) -> None:
    file = file_with("broker: {port: 1, host: a}\napi: {rest_port: 2}\n", tmp_path)
    env = {"TQ_PORT": "11", "TQ_HOST": "b"}

    config = load_broker(file, env, {"port": 21})

    assert (config.broker.port, config.broker.host, config.api.rest_port) == (21, "b", 2)
    assert config.api.grpc_port == 9090


def test_empty_variables_and_absent_flags_are_ignored() -> None:
    assert load_broker(None, {"TQ_PORT": ""}, {"port": None, "host": None}) == BrokerConfig()
    assert load_worker(None, {}, {"burst": False}) == WorkerConfig()


def test_the_environment_can_name_the_file(tmp_path: Path) -> None:
    assert load_broker(None, {"TQ_CONFIG": file_with("broker: {port: 7}", tmp_path)}).broker.port == 7


@pytest.mark.parametrize("model", [BrokerConfig, WorkerConfig])
def test_every_flag_has_an_environment_variable(model: type[BrokerConfig | WorkerConfig]) -> None:
    for name, flag in flags_of(model).items():
        assert flag.variable == "TQ_" + name.upper().replace("-", "_")


def flags_from(model, *arguments):
    parser = argparse.ArgumentParser(allow_abbrev=False)
    add_flags(parser, model)
    return {name.replace("_", "-"): value for name, value in vars(parser.parse_args(arguments)).items()}


@pytest.mark.parametrize(("model", "load"), [(BrokerConfig, load_broker), (WorkerConfig, load_worker)])
def test_the_sample_file_can_be_written_as_flags(model, load, tmp_path):
    sample = yaml.safe_load(CONTRACT)
    del sample["auth"]["api_keys"]  # a list of sections
    file = file_with(yaml.safe_dump(sample), tmp_path)
    sample["raft"]["peers"] = "node2=host2:7379, node3=host3:7379"
    arguments = [
        f"--{section}-{key}".replace("_", "-") + f"={value}"
        for section in (field.name for field in dataclasses.fields(model))
        for key, value in sample.get(section, {}).items()
    ]
    assert load(None, {}, flags_from(model, *arguments)) == load(file)


def test_a_key_is_a_flag_without_its_section_unless_that_is_ambiguous():
    given = ["--wal-sync-interval-ms", "100", "--raft-join", "--rest-port", "1", "--api-rest-port", "2"]
    broker = load_broker(None, {"TQ_REST_PORT": "3"}, flags_from(BrokerConfig, *given))
    assert (broker.persistence.wal_sync_interval_ms, broker.raft.join, broker.api.rest_port) == (100, True, 2)
    given = ["--heartbeat-interval-secs", "16", "--graceful-shutdown-timeout-secs", "61"]
    worker = load_worker(None, {}, flags_from(WorkerConfig, *given)).worker
    assert (worker.heartbeat_interval_secs, worker.graceful_shutdown_timeout_secs) == (16, 61)
    for flag in ("--enabled", "--tls-ca"):
        with pytest.raises(SystemExit):
            flags_from(BrokerConfig, flag, "x")


def test_repeated_peers_add_up():
    flags = flags_from(
        BrokerConfig, "--raft-peers", "b=h:2", "--raft-peers", "c=h:3,d=h:4", "--raft-enabled", "false"
    )
    assert [peer.node_id for peer in load_broker(None, {}, flags).raft.peers] == ["b", "c", "d"]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a=h:1,a=h:2", "listed twice"),
        ("a=h", "not an address"),
        (",".join(["h:1"] * 16), "found 16 entries"),
    ],
)
def test_bad_peers_in_a_flag_are_named(text, problem):
    with pytest.raises(ConfigProblems, match=f"--peers: .*{problem}"):
        load_broker(None, {}, {"peers": text})


def test_the_contracts_flags_are_there() -> None:
    assert set(flags_of(BrokerConfig)) == {
        *("alerts-webhook-url", "alerts-heartbeat-url"),
        *("backup-dir", "raft-second-secret", "raft-failover-grace-seconds", "raft-form-with-all"),
        *("host", "port", "data-dir", "node-id", "rest-port", "grpc-port", "max-connections", "backend"),
        *(
            "queue-depth-threshold",
            "tls-cert",
            "tls-key",
            "log-level",
            "log-format",
            "max-cluster-version",
            "max-queue-depth",
            "max-scheduled-tasks",
        ),
    }
    assert set(flags_of(WorkerConfig)) >= {
        *("broker-addr", "concurrency", "kind", "queues", "worker-id", "heartbeat-interval"),
        *("graceful-shutdown-timeout", "api-key", "burst", "metrics-port", "log-level", "log-format"),
    }


@pytest.mark.parametrize(
    ("written", "host"),
    [
        ("${HOST_NAME}", "h1"),
        ("'${HOST_NAME}'", "h1"),
        ("x-${HOST_NAME}.${ZONE:-local}", "x-h1.local"),
        ("${ABSENT:-fallback}", "fallback"),
        ("${EMPTY:-fallback}", "fallback"),
    ],
)
@pytest.mark.parametrize("style", ["broker:\n  host: {}\n  port: 5\n", "broker: {{host: {}, port: 5}}\n"])
def test_any_value_may_name_a_variable_in_block_and_in_flow_style(
    style: str, written: str, host: str, tmp_path: Path
) -> None:
    env = {"HOST_NAME": "h1", "EMPTY": ""}

    config = load_broker(file_with(style.format(written), tmp_path), env)

    assert (config.broker.host, config.broker.port) == (host, 5)


def test_a_variable_becomes_the_type_its_setting_has(tmp_path: Path) -> None:
    text = "broker: {port: ${P}, session_grace_seconds: ${G:-2.5}}\n"
    text += "raft: {enabled: ${E}}\napi: {rest_port: ${N}}"

    config = load_broker(file_with(text, tmp_path), {"P": "7", "E": "off", "N": "8"})

    assert (config.broker.port, config.broker.session_grace_seconds) == (7, 2.5)
    assert (config.raft.enabled, config.api.rest_port) == (False, 8)


def test_a_variables_value_is_a_value_and_never_yaml(tmp_path: Path) -> None:
    file = file_with("persistence: {data_dir: ${DIR}}", tmp_path)
    assert (
        load_broker(file, {"DIR": "/a, durability: relaxed}"}).persistence.data_dir
        == "/a, durability: relaxed}"
    )


def test_a_doubled_dollar_is_a_plain_one(tmp_path: Path) -> None:
    assert load_worker(file_with("worker: {release: '$${x}'}", tmp_path)).worker.release == "${x}"


def test_a_workers_section_need_not_have_its_variables_where_a_broker_runs(tmp_path: Path) -> None:
    file = file_with(
        "worker: {api_key: ${KEY}}\nauth: {api_keys: [{name: ${WHO}, key_hash: ${H}, permissions: []}]}\n",
        tmp_path,
    )

    assert load_worker(file, {"KEY": "k"}).worker.api_key == "k"
    with pytest.raises(ConfigProblems) as caught:
        load_broker(file)
    assert {problem.path for problem in caught.value.problems} == {
        "auth.api_keys[0].name",
        "auth.api_keys[0].key_hash",
    }


def test_peers_may_be_a_plain_list_of_addresses(tmp_path: Path) -> None:
    peers = load_broker(file_with("raft: {enabled: false, peers: ['h2:1', '[::1]:2']}", tmp_path)).raft.peers
    assert peers == (Peer("h2:1", "h2:1"), Peer("[::1]:2", "[::1]:2"))


def test_a_node_that_finds_itself_among_the_peers_is_not_its_own_peer(tmp_path: Path) -> None:
    text = "raft: {enabled: true, node_id: a, secret: 0123456789abcdef,"
    text += " bind: 'h1:1', peers: {a: 'h1:1', b: 'h2:1'}}\nbroker: {host: h1}"
    assert load_broker(file_with(text, tmp_path)).raft.peers == (Peer("b", "h2:1"),)


def test_words_that_yaml_takes_for_other_types_stay_text(tmp_path: Path) -> None:
    assert load_broker(file_with("raft: {node_id: no}", tmp_path)).raft.node_id == "no"
    assert load_broker(file_with("raft: {node_id: 1}", tmp_path)).raft.node_id == "1"


def test_null_disables_a_listener_and_a_quoted_null_does_not(tmp_path: Path) -> None:
    assert load_broker(file_with("api: {rest_port: null, grpc_port: ~}", tmp_path)).api.rest_port is None
    assert load_broker(None, {"TQ_REST_PORT": "none"}).api.rest_port is None
    with pytest.raises(ConfigProblems):
        load_broker(file_with("api: {rest_port: 'null'}", tmp_path))


def test_a_certificate_named_by_flags_turns_tls_on(tmp_path: Path) -> None:
    for name in ("cert", "key"):
        (tmp_path / name).write_text("pem")
    flags = {"tls-cert": str(tmp_path / "cert"), "tls-key": str(tmp_path / "key")}
    assert load_broker(None, {}, flags).api.enable_tls


@pytest.mark.parametrize("wrapped", ["%s", "{stackduck: %s}"], ids=["flat", "nested"])
def test_stackducks_stores_alone_choose_its_backend(tmp_path: Path, wrapped: str) -> None:
    text = "backend: " + wrapped % "{redis_url: 'redis://r:1', database_url: 'postgres://u@h/d'}"
    backend = load_broker(file_with(text, tmp_path)).backend
    assert backend.kind == "stackduck"
    assert backend.stores == ("redis://r:1", "postgres://u@h/d")


def test_several_broker_addresses_come_with_commas_or_as_a_list(tmp_path: Path) -> None:
    both = ("a:1", "b:2")
    assert load_worker(None, {"TQ_BROKER_ADDR": "a:1, b:2"}).worker.broker_addrs == both
    assert load_worker(None, {}, {"broker-addr": ["a:1", "b:2"]}).worker.broker_addrs == both
    assert (
        load_worker(file_with("worker: {broker_addrs: ['a:1', 'b:2']}", tmp_path)).worker.broker_addrs == both
    )


def test_a_key_has_a_limit_of_a_hundred_a_second_unless_it_says_otherwise(tmp_path: Path) -> None:
    key = f"{{name: NAME, permissions: [admin], key_hash: '{HASH}' REST}}"
    keys = [
        key.replace("NAME", "a").replace("REST", ""),
        key.replace("NAME", "b").replace("REST", ", rate_limit_per_second: null"),
    ]

    auth = load_broker(file_with(f"auth: {{enabled: true, api_keys: [{', '.join(keys)}]}}", tmp_path)).auth

    assert [each.rate_limit_per_second for each in auth.api_keys] == [100, None]
    assert auth.address_rate_limit_per_second is None


def test_what_differs_between_two_configurations_is_named() -> None:
    other = load_broker(None, {}, {"port": 1, "tls-cert": __file__, "tls-key": __file__})

    assert set(differences(load_broker(), other)) == {
        *("broker.port", "api.enable_tls", "api.tls_cert_path", "api.tls_key_path"),
    }
    assert list(differences(other, other)) == []


def test_a_configuration_cannot_be_changed() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        load_broker().broker.port = 1  # type: ignore[misc]


@pytest.mark.parametrize("sample", sorted((ROOT / "config").glob("*.yaml")), ids=lambda path: path.name)
def test_every_sample_file_loads_for_broker_and_worker(sample: Path) -> None:
    names = re.findall(r"\$\{(\w+_PATH|\w+(?=\}))", sample.read_text())
    env = {name: str(sample) if name.endswith("_PATH") else HASH for name in names}
    env |= {"TQ_NODE_ID": "node1", "ADVERTISE": "host1:7379"}
    if sample.name == "trio.yaml":
        env = {"NODE": "n1", "PORT": "6381", "RAFT_PORT": "7381", "REST_PORT": "8081"}

    load_broker(str(sample), env)
    load_worker(str(sample), env)


def test_the_page_holds_the_reference_tables_as_they_are_declared() -> None:
    page = (ROOT / "docs/reference/configuration.md").read_text()
    assert page.endswith(reference()), (
        "end docs/reference/configuration.md with what python -m tq.config prints"
    )


def test_the_reference_shows_no_default_that_opens_the_broker_when_it_is_written() -> None:
    broker, auth = (reference().partition(f"### `{name}`")[2] for name in ("broker", "auth"))

    assert "| `host`<br>`--host`<br>`TQ_HOST` | unset " in broker
    assert "| `enabled` | unset |" in auth


def test_every_setting_says_what_it_means() -> None:
    for path, field in settings_of(File):
        assert field.metadata["setting"].doc.endswith((".", ")")), path


def test_the_permissions_are_those_the_broker_knows() -> None:
    from tq.broker.auth.permissions import Permission

    assert {permission.value for permission in Permission} == set(PERMISSIONS)


def test_durations_are_converted_to_the_unit_of_the_setting(tmp_path: Path) -> None:
    text = "raft: {election_timeout_ms: 2s}\npersistence: {completed_task_retention_days: 12h}\n"
    file = file_with(text + "worker: {heartbeat_interval_secs: 1500ms}", tmp_path)
    assert load_broker(file).raft.election_timeout_ms == 2000
    assert load_broker(file).persistence.completed_task_retention_days == 0.5
    assert load_worker(file).worker.heartbeat_interval_secs == 1.5
    with pytest.raises(ConfigProblems, match="3600"):
        load_worker(flags={"heartbeat-interval": "2h"})


@pytest.mark.parametrize("size", ["512MB", "512m", "0.5 GiB", "536870912"])
def test_sizes_take_binary_units(size: str) -> None:
    assert load_worker(flags={"max-memory": size}).worker.max_memory == 512 * 1024**2


@pytest.mark.parametrize("size", ["512", "2TB", "-1GB", "lots"])
def test_an_invalid_size_is_rejected(size: str) -> None:
    with pytest.raises(ConfigProblems, match="--max-memory"):
        load_worker(flags={"max-memory": size})


def test_a_worker_accepts_the_addresses_that_clients_do() -> None:
    assert load_worker(None, {"TQ_BROKER_ADDR": "tq://a:7000,b"}).worker.broker_addrs == ("a:7000", "b")


def test_help_shows_metavars_and_defaults_without_markdown() -> None:
    parser = argparse.ArgumentParser()
    add_flags(parser, WorkerConfig)
    text = " ".join(parser.format_help().split())
    assert re.search(r"--heartbeat-interval SECONDS Seconds[^-]* Default: 15\.", text)
    assert "`" not in text


def test_an_empty_file_logs_a_warning(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tq.broker", "--validate", "--config", file_with("", tmp_path)]
    assert "is empty" in subprocess.run(command, capture_output=True, text=True, check=True).stderr


@pytest.mark.parametrize(("text", "level"), [("WARN", "warning"), ("Fatal", "critical"), ("INFO", "info")])
def test_log_levels_have_their_usual_synonyms(text, level) -> None:
    assert load_broker(env={"TQ_LOG_LEVEL": text}).monitoring.log_level == level


def test_a_worker_takes_every_address_form_that_clients_take() -> None:
    assert load_worker(env={"TQ_BROKER_ADDR": "TQ://a:1/,tq://b"}).worker.broker_addrs == ("a:1", "b")


@pytest.mark.parametrize(
    ("text", "exists", "expected", "warning"),
    [
        ("~/tq", False, "/srv/ada/tq", ""),
        ("~/tq", True, "~/tq", "which exists, instead of /srv/ada/tq"),
    ],
)
def test_a_path_starts_at_home_unless_it_exists_as_written(tmp_path, text, exists, expected, warning) -> None:
    if exists:
        (tmp_path / text).mkdir(parents=True)
    file = file_with(f"persistence:\n  data_dir: {text}", tmp_path)
    program = f"from tq.config import load_broker; print(load_broker({file!r}).persistence.data_dir)"
    env = {"HOME": "/srv/ada", "PYTHONPATH": str(ROOT)}

    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=env, capture_output=True, text=True, check=True
    )

    assert done.stdout.strip() == expected
    assert warning in done.stderr and bool(warning) == bool(done.stderr)
