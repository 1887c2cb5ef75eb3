"""A local three-node cluster for benchmarks, following the method in `harness`."""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness import ROOT, SCRATCH, percentile
from lab.cluster import Brokers
from lab.network import AddressPlan, Direct
from lab.processes import Process, start_worker
from tq import AsyncClient

NODES = ("n1", "n2", "n3")
PAYLOAD = b"x" * 200
WARM_UP = 300


class ClusterLab:
    """A running cluster and its workers in a temporary directory."""

    def __init__(
        self,
        directory: Path,
        network: AddressPlan,
        persistence: dict[str, object],
        env: dict[str, str],
        sections: dict[str, dict[str, object]],
    ) -> None:
        self.directory = directory
        self.brokers = Brokers(
            directory, network, NODES, persistence=persistence, env=lambda _: env, sections=lambda _: sections
        )
        self._workers: list[Process] = []

    def start(self) -> None:
        """Return when every node has caught up."""
        self.brokers.form()

    @property
    def addresses(self) -> str:
        """The leader comes first, so that no measurement includes a redirect."""
        leader = self.brokers.wait_for_leader()
        return ",".join(self.brokers.address(node) for node in sorted(NODES, key=lambda node: node != leader))

    def start_worker(self, *, concurrency: int, name: str = "worker") -> Process:
        """One tq-worker that serves `benchmarks.handlers` on its event loop."""
        arguments = ("benchmarks.handlers:app", "--kind", "async", "--concurrency", str(concurrency))
        worker = start_worker(self.directory, self.addresses, *arguments, name=name, python_path=ROOT)
        self._workers.append(worker)
        return worker

    def leaders(self) -> int:
        """Terms that had a leader so far."""
        self.brokers.roles.read()
        return len(self.brokers.roles.leaders)

    def close(self) -> None:
        for worker in self._workers:
            worker.stop()
        self.brokers.close()


@contextmanager
def cluster_lab(
    network: AddressPlan | None = None,
    *,
    persistence: dict[str, object] | None = None,
    env: dict[str, str] | None = None,
    sections: dict[str, dict[str, object]] | None = None,
) -> Iterator[ClusterLab]:
    """Run a ClusterLab for the block. By default the nodes connect directly."""
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=SCRATCH))
        if network is None:
            network = direct = Direct(NODES)
            stack.callback(direct.close)
        running = ClusterLab(Path(directory), network, persistence or {}, env or {}, sections or {})
        stack.callback(running.close)
        running.start()
        yield running


async def submit_one_by_one(client: AsyncClient, total: int) -> list[float]:
    """Return each submit's latency in milliseconds."""
    took = []
    for _ in range(total):
        start = time.perf_counter()
        await client.submit_task("noop", PAYLOAD)
        took.append((time.perf_counter() - start) * 1000)
    return took


def spread(values: Sequence[float], unit: str) -> str:
    """Format the distribution for a result's notes."""
    shown = [f"p{percent} {percentile(values, percent):.3g}" for percent in (50, 90, 99)]
    return f"{', '.join(shown)}, longest {max(values):.3g} {unit}"
