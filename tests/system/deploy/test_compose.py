"""The compose files and the image's build context."""

import re
import tomllib

import pytest
import yaml

from tests.support.paths import ROOT
from tq.config import load_broker

DIRECTORY = ROOT / "deploy" / "compose"
FILES = sorted(path.name for path in DIRECTORY.glob("*.yaml"))


def services(file):
    return yaml.safe_load((DIRECTORY / file).read_text())["services"]


@pytest.mark.parametrize("file", FILES)
def test_ports_are_published_on_loopback_and_no_two_builds_share_a_tag(file):
    found = services(file).values()
    ports = [port for service in found for port in service.get("ports", ())]
    assert ports and all(port.startswith("127.0.0.1:") for port in ports)
    assert len({port.split(":")[1] for port in ports}) == len(ports)
    assert not [service for service in found if "build" in service and "image" in service]


def test_build_context_is_only_what_the_package_needs():
    first, *rules = (line for line in (ROOT / ".dockerignore").read_text().splitlines() if line[0] != "#")
    allowed = {rule[1:] for rule in rules if rule.startswith("!")}
    assert first == "*"
    assert allowed == {"tq", "pyproject.toml", "constraints.txt", "README.md", "LICENSE"}
    extras = re.search(r"/usr/src/tq\[(.+?)\]", (DIRECTORY / "Dockerfile").read_text())[1].split(",")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "stackduck" in extras and set(extras) <= project["optional-dependencies"].keys()


def test_stackduck_broker_uses_the_composed_stores_and_listens_on_its_published_ports(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    broker = services("stackduck.yaml")["broker"]
    _, flag, value = broker["command"]
    env = {name: text.replace("${POSTGRES_PASSWORD}", "p") for name, text in broker["environment"].items()}
    config = load_broker(None, env, {flag.removeprefix("--"): value})
    assert config.backend.stores == ("redis://redis:6379", "postgres://stackduck:p@postgres:5432/stackduck")
    assert config.broker.host == "0.0.0.0"
    listening = {config.api.stackduck_port, config.broker.port, config.api.rest_port}
    assert {int(port.rpartition(":")[2]) for port in broker["ports"]} == listening
