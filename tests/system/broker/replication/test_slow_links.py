"""Large payloads over slow links cause no elections."""

from contextlib import ExitStack, closing
from pathlib import Path

from lab.network import Direct
from lab.slow_proxy import SlowProxies
from tests.support.brokers import NAMES, start_cluster
from tq import Client

ELECTION_MS = 2_000
BYTES_PER_S = 1_250_000
"""The payload takes over six seconds, and the longest election timeout is four."""


def test_large_payload_over_a_slow_link_costs_no_leader(tmp_path: Path) -> None:
    with ExitStack() as stack:
        lines = stack.enter_context(SlowProxies(BYTES_PER_S))
        network = stack.enter_context(closing(Direct(NAMES, rest=True, raft_proxy=lines.to)))
        brokers = start_cluster(tmp_path, stack, network=network, election_ms=ELECTION_MS)
        client = stack.enter_context(Client(brokers.addresses))
        client.submit_task("small")
        term = brokers.members(brokers.wait_for_leader())["n1"]["term"]
        client.submit_task("large", bytes(8_000_000), call_timeout=60)
        assert brokers.members(brokers.wait_for_leader())["n1"]["term"] == term
