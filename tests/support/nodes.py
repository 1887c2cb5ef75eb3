"""A whole broker node in the test's own process."""

from pathlib import Path

from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import SystemClock
from tq.config import BrokerConfig, load_broker


def config(path: Path, port: int = 0, durability: str = "strict") -> BrokerConfig:
    file = path / "tq.yaml"
    file.write_text(f"persistence: {{durability: {durability}}}\n")
    ports = {"port": str(port), "rest-port": "0", "grpc-port": "0"}
    return load_broker(str(file), {}, {"host": "127.0.0.1", "data-dir": str(path / "data"), **ports})


def node(settings: BrokerConfig) -> Node:
    def die(code: int) -> None:
        raise AssertionError(f"the broker would have exited with {code}")

    return Node(settings, SystemClock(), Fatal(die), tls=None)
