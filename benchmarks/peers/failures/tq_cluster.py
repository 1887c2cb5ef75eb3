"""Three tq brokers with default settings."""

import shutil
from collections.abc import Sequence
from pathlib import Path

from benchmarks.fleet.connections import TcpSender, Worker
from benchmarks.peers.failures import fleet
from benchmarks.peers.failures.cluster import Cluster
from lab.cluster import Brokers
from lab.network_namespaces import TCP_PORT, Namespaces
from lab.processes import ProcessFailed, program
from lab.shell import run


class TqCluster(Cluster):
    nodes = ("tq1", "tq2", "tq3")
    port = TCP_PORT

    def __init__(self, directory: Path, network: Namespaces) -> None:
        super().__init__(directory, network)
        self._brokers = Brokers(directory, network, self.nodes)

    def form(self) -> None:
        self._brokers.form()

    def leader(self) -> str:
        return self._brokers.wait_for_leader()

    def kill(self, node: str) -> None:
        self._brokers.kill(node)

    def stop(self, node: str) -> None:
        if code := self._brokers.stop(node):
            raise ProcessFailed(f"{node} ended with {code}\n{self._brokers.processes[node].log_tail()}")

    def rejoin(self, node: str) -> None:
        self._brokers.restart(node)
        run(program("tq-admin"), "--broker-addr", self._brokers.addresses, "cluster-status", "--wait")

    def wait_until_missed(self, node: str) -> None:
        self._brokers.wait_for_role(self.leader(), node, "unreachable")

    def measure_fleet(self) -> dict[str, float]:
        rate = fleet.measure(
            [self.address(self.leader())],
            lambda pacer, _: TcpSender(pacer, "", reads_results=False),
            lambda pacer, number: Worker(pacer, "", number),
        )
        return {"tasks_per_s": rate}

    def close(self) -> None:
        self._brokers.close()
        for node in self.nodes:
            shutil.rmtree(self._brokers.data_dir(node), ignore_errors=True)

    def _join(self, addresses: Sequence[str]) -> str:
        return f"tq://{','.join(addresses)}"
