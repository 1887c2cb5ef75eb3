"""Runs the rounds on one cluster of each broker, which stays up from trial to trial."""

import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from benchmarks.peers.failures.clients import Clients, Figures
from benchmarks.peers.failures.cluster import Cluster
from benchmarks.peers.failures.events import FAULTS, FLEET
from benchmarks.peers.failures.rabbitmq_cluster import RabbitCluster
from benchmarks.peers.failures.results import Results
from benchmarks.peers.failures.systems import CELERY_ON_TQ, System
from benchmarks.peers.failures.tq_cluster import TqCluster
from lab.network_namespaces import Namespaces

CLUSTERS: dict[str, type[Cluster]] = {"tq": TqCluster, "rabbitmq": RabbitCluster}
ATTEMPTS = 2


class Trial(NamedTuple):
    """One event on one cluster, which all of `systems` meet together."""

    round: int
    event: str
    cluster: str
    systems: list[System]


def missing_trials(
    results: Results, systems: Sequence[System], events: Sequence[str], rounds: int
) -> Iterator[Trial]:
    """Yield the trials that the results lack. The brokers take turns at going first."""
    for number in range(1, rounds + 1):
        for event in events:
            due = [each for each in systems if len(results.rounds(event, each.name)) < number]
            if event == FLEET:  # bare clients use no Celery
                due = [each for each in due if each != CELERY_ON_TQ]
            for cluster in CLUSTERS if number % 2 else reversed(CLUSTERS):
                if together := [each for each in due if each.cluster == cluster]:
                    yield Trial(number, event, cluster, together)


class Runner:
    """Owns the network and the clusters. Create it after `network_namespaces.enter`."""

    def __init__(self, directory: Path, results: Results) -> None:
        self._directory = directory
        self._results = results
        self._network = Namespaces([node for cluster in CLUSTERS.values() for node in cluster.nodes])
        self._clusters: dict[str, Cluster] = {}
        self._began_s = time.monotonic()

    def run(self, trial: Trial) -> None:
        """Save the trial's figures. If it breaks down, save that, and repeat it on a new cluster."""
        for _ in range(ATTEMPTS):
            elapsed_s = time.monotonic() - self._began_s
            print(f"[{elapsed_s:.0f} s] round {trial.round}: {trial.event} on {trial.cluster}")
            try:
                measured = self._measure(trial)
            except Exception as error:  # noqa: BLE001  the report names the trial, and the others go on
                traceback.print_exc()
                self._results.add_error(trial.event, trial.cluster, repr(error))
                self._clusters.pop(trial.cluster).close()
                continue
            for system, figures in measured.items():
                self._results.add(trial.event, system, figures)
                print(f"  {system}:", *(f"{name}={round(value, 2)}" for name, value in figures.items()))
            return

    def close(self) -> None:
        for cluster in self._clusters.values():
            cluster.close()

    def _measure(self, trial: Trial) -> Figures:
        name = trial.cluster
        if name not in self._clusters:
            self._clusters[name] = CLUSTERS[name](self._new_directory(name), self._network)
            self._clusters[name].form()
        cluster = self._clusters[name]
        if trial.event == FLEET:
            return {system.name: cluster.measure_fleet() for system in trial.systems}
        directory = self._new_directory(f"{trial.round}-{trial.event}")
        with closing(Clients(cluster, trial.systems, directory)) as clients:
            return FAULTS[trial.event](cluster, clients)

    def _new_directory(self, name: str) -> Path:
        return Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self._directory))
