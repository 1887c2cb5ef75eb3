"""Clients and workers of one run."""

from collections.abc import Sequence
from random import Random

from tests.sim.called_off import CallingOffClients
from tests.sim.clients import Clients
from tests.sim.history import History
from tests.sim.invariants import Invariants
from tests.sim.kv import KvClients
from tests.sim.namespaces import NamespaceClients
from tests.sim.node import SimNode
from tests.sim.readers import Readers
from tests.sim.schedule import Options
from tests.sim.workers import Worker
from tests.sim.world import World

BEGIN_SECONDS = 1.5
BROKEN_SHARE = 0.35
"""Unless there is only one worker, this share of them fails every task until the cluster is healed."""


class Workload:
    def __init__(
        self, world: World, nodes: Sequence[SimNode], options: Options, invariants: Invariants
    ) -> None:
        self._world = world
        self._nodes = nodes
        self.history = History()
        self.clients = Clients(world, nodes, self.history, options.rate, has_flow=options.has_flow)
        self._readers = Readers(world, nodes, self.history, invariants)
        self.kv = (
            KvClients(world, nodes, self.history, invariants, options.kv_rate) if options.kv_rate else None
        )
        self.workflows = (
            CallingOffClients(world, nodes, self.history, invariants, options.workflow_rate)
            if options.workflow_rate
            else None
        )
        rate = options.namespace_rate
        self.namespaces = NamespaceClients(world, nodes, self.history, rate) if rate else None
        self._workers: list[Worker] = []
        self._hired = 0
        self._breakage = world.stream("broken workers")
        self._count = options.workers

    def start(self) -> None:
        self._world.after(BEGIN_SECONDS, self.clients.start)
        self._readers.start()
        for clients in filter(None, (self.kv, self.workflows, self.namespaces)):
            self._world.after(BEGIN_SECONDS, clients.start)
        for _ in range(self._count):
            self._hire()

    def kill_worker(self, rng: Random) -> None:
        """One dies with all it holds; a new one takes its place."""
        worker = self._workers.pop(rng.randrange(len(self._workers)))
        worker.die()
        self._hire()

    def repair_workers(self) -> None:
        for worker in self._workers:
            worker.is_broken = False

    def _hire(self) -> None:
        self._hired += 1
        worker = Worker(f"w{self._hired}", self._world, self._nodes, self.history)
        self._workers.append(worker)
        worker.is_broken = self._count > 1 and self._breakage.random() < BROKEN_SHARE
        worker.start()
