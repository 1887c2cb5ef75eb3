"""The files in deploy/ configure a consistent cluster and its workers."""

import configparser
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.paths import ROOT
from tq.broker.replication.cluster.member import initial_configuration
from tq.config import BrokerConfig, ConfigProblems, WorkerConfig, flags_of, load_broker

DEPLOY = ROOT / "deploy"
SAMPLE = ROOT / "config" / "cluster.yaml"
SECRET = "long enough to be a secret"


def compose() -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text())
    return document


def unit(name: str) -> configparser.SectionProxy:
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str
    parser.read(DEPLOY / "systemd" / name)
    return parser["Service"]


def variables(name: str) -> dict[str, str]:
    lines = (DEPLOY / "systemd" / name).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))


def test_composed_brokers_read_the_sample_and_agree_on_the_cluster() -> None:
    brokers = [each for name, each in compose()["services"].items() if name.startswith("broker")]
    found = []
    for broker in brokers:
        environment = {**broker["environment"], "TQ_RAFT_SECRET": SECRET}
        assert "../../config/cluster.yaml:/etc/tq/cluster.yaml:ro" in broker["volumes"]
        raft = load_broker(str(SAMPLE), environment, {}).raft
        assert broker["hostname"] == (raft.advertise or "").partition(":")[0]
        assert raft.failover_grace_seconds == 30
        assert raft.form_with_all and "depends_on" not in broker, "none is ready before all have started"
        found.append(initial_configuration(raft))
    assert len(found) == 3
    assert len(set(found)) == 1
    assert found[0].voters == ("node1", "node2", "node3")


def test_composed_workers_are_given_every_broker() -> None:
    services = compose()["services"]
    hosts = {each["hostname"] for name, each in services.items() if name.startswith("broker")}
    command = services["worker"]["command"]
    addresses = command[command.index("--broker-addr") + 1]
    assert {address.partition(":")[0] for address in addresses.split(",")} == hosts


def test_units_start_programs_with_flags_they_know_and_variables_they_are_given() -> None:
    broker = unit("tq-broker.service")
    command = shlex.split(broker["ExecStart"])
    assert Path(command[0]).name == "tq-broker"
    known = {f"--{flag.name}" for flag in flags_of(BrokerConfig).values()} | {"--config", "--validate"}
    assert {word for word in command if word.startswith("--")} <= known
    given = variables("broker.env")
    with pytest.raises(ConfigProblems, match="the sample's secret"):
        load_broker(str(SAMPLE), given, {})
    given["TQ_RAFT_SECRET"] = SECRET
    assert load_broker(str(SAMPLE), given, {}).raft.node_id == given["TQ_NODE_ID"]
    worker = unit("tq-worker@.service")
    wanted = variables("worker-shop.env")
    used = set(re.findall(r"\$\{?(\w+)", worker["ExecStart"]))
    read = {flag.variable for flag in flags_of(WorkerConfig).values()}
    assert used <= set(wanted) <= used | read | {"TQ_APP"}
    assert wanted["TQ_METRICS_PORT"] != "9100", "node_exporter's port"
    assert worker["User"] != broker["User"]
    for service in (broker, worker):
        # RestartPreventExitStatus does not apply to ExecStartPre, which would then fail forever.
        assert "2" in service["RestartPreventExitStatus"].split() and "ExecStartPre" not in service
    assert int(broker["TimeoutStopSec"]) > 10
    assert int(worker["TimeoutStopSec"]) > 60
