"""Large payloads over slow links cause no elections."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from lab.slow_proxy import SlowProxies
from tests.system.broker.replication.brokers import Brokers
from tq import Client


def test_large_payload_over_a_slow_link_costs_no_leader(tmp_path: Path) -> None:
    with ExitStack() as stack:
        lines = stack.enter_context(SlowProxies(2_500_000))
        brokers = Brokers(tmp_path, stack, line=lines.to)
        client = stack.enter_context(Client(brokers.addresses))
        client.submit_task("small")
        term = brokers.members(brokers.leader())["n1"]["term"]
        client.submit_task("large", bytes(8_000_000), call_timeout=60)
        assert brokers.members(brokers.leader())["n1"]["term"] == term
