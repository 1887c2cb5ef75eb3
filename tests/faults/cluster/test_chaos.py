"""A short chaos campaign on the proxy network."""

from contextlib import closing
from pathlib import Path

import pytest

from lab.cluster import Brokers
from lab.proxy_network import ProxyNetwork
from tests.faults.cluster.api_submits import APIS
from tests.faults.cluster.campaign import Options, Stage, run
from tests.faults.cluster.clocks import Clocks
from tests.faults.cluster.faults import FAULTS
from tests.faults.cluster.restore import continuous_backup
from tests.faults.cluster.stepped_broker import SHORT_LOG_VARIABLE

SEED = 245
"""There is no time for every fault; this seed runs `follower_deaf` and a leader loss early."""
STRIKING_SECONDS = 60
SUBMIT_PAUSE_SECONDS = 0.1
"""A fifth of the load of `make chaos`, which has the machine to itself."""
SECONDS_MAX = 600
"""Allows for start-up, the last faults, verification and the restore on a heavily loaded machine."""
NODES = ("n1", "n2", "n3")
FAULTS_LEAST = 10
"""Of different kinds."""


@pytest.mark.timeout(SECONDS_MAX)
async def test_a_cluster_under_faults_keeps_all_it_acknowledged(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv(SHORT_LOG_VARIABLE, "1")
    print(f"seed {SEED}")
    with closing(ProxyNetwork(NODES, all_apis=True)) as network:
        clocks = Clocks(tmp_path, NODES)
        backup = continuous_backup(tmp_path)
        brokers = Brokers(
            tmp_path, network, NODES, env=clocks.env, command=clocks.command, sections=lambda _: backup
        )
        stage = Stage(tmp_path, brokers, network, clocks)
        options = Options(SEED, STRIKING_SECONDS, FAULTS_LEAST, submit_pause=SUBMIT_PAUSE_SECONDS)

        history = await run(stage, options, FAULTS, print)

    assert history.violations == []
    assert len(history.acknowledged) > 200
    assert all(history.counts[f"submits by {api}: acknowledged"] for api in APIS)
    assert all(history.counts[f"in busy, submits by {api}: acknowledged"] for api in APIS)
    assert history.counts["status reads"] > 20
    assert history.counts["terms with a leader"] > 1
    assert history.counts["ids that busy has too"] > 20
    assert history.counts["namespaces deleted"] > 0
    assert history.counts["snapshots installed after the log was trimmed"] == 1
    assert history.counts["tasks found after a restore"] > 200
    assert history.counts["entries in the continuous backup"] > 200
    assert len(history.faults) > FAULTS_LEAST
    assert "a follower deaf for long" in history.faults, "choose a seed with which it comes early"
