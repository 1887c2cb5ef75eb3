"""A broker names the program that usually holds one of its default ports."""

import socket

import pytest

from tq.broker import node
from tq.broker.lifecycle import CannotStart, Fatal
from tq.clock import SystemClock
from tq.config import load_broker


@pytest.mark.parametrize(
    ("default", "flag", "program"),
    [("REDIS_PORT", "port", "Redis"), ("PROMETHEUS_PORT", "grpc-port", "Prometheus")],
)
async def test_the_error_names_the_program_and_the_flag(tmp_path, monkeypatch, default, flag, program):
    flags = {"host": "127.0.0.1", "port": 0, "rest-port": "null", "grpc-port": "null", "data-dir": tmp_path}

    async def start(port):
        config = load_broker(flags=flags | {flag: port})
        await node.Node(config, SystemClock(), Fatal(pytest.fail), tls=None).start()

    with socket.create_server(("127.0.0.1", 0)) as holder:
        monkeypatch.setattr(node, default, holder.getsockname()[1])
        with pytest.raises(CannotStart, match=f"{program} or another tq broker .* --{flag} "):
            await start(holder.getsockname()[1])
