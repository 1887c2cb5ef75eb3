"""Checks made after all faults are healed.

- I3: all nodes have the same digest.

- I9-I11: every submit completed; acknowledged tasks exist everywhere and rejected ones nowhere.

- I12, I13: each task finished once, by one settle, and the machine's invariants hold.

- I16: a leader is elected, states converge and new writes commit.

- I17-I20: see `kv`.

- I21-I24 and I28-I34: see `workflows`.
- I35-I36 and I41: see `continuations`.
- I25-I27: see `namespaces`.
- I37-I39: see `health`.
- I40: see `exhaustion`.
- I42, I43: see `publishing`.
- I44-I46: see `old_disks`.
- I47: see `idle`.
- I48-I51: see `called_off`.
"""

from tests.sim.cluster import Cluster
from tests.sim.health import check_recovery
from tests.sim.history import FAILED, OK
from tests.sim.idle import check_idle_restart
from tests.sim.invariants import Violation
from tests.sim.kv import KvClients
from tests.sim.namespaces import NamespaceClients
from tests.sim.node import SimNode
from tests.sim.old_disks import check_rolled_back, check_wiped_majority
from tests.sim.workload import Workload
from tq.broker.machine.records import EndedRecord

LEADER_SECONDS = 4.0
"""Three of the longest election timeouts, and the redial."""
LEADER_MESSAGES = 12
"""Network hops in three elections, which matter on slow links."""
EQUAL_SECONDS = 12.0
STUCK_SECONDS = 10.0
"""Longer than any lease lives without its worker, and any retry waits."""
STUCK_MESSAGES = 60
"""The last task may need a dozen attempts, each with two commits."""
STEP_SECONDS = 0.2
PROBES = 3
WORKFLOW_SECONDS = 120.0
"""A workflow takes dozens of commits in a row, which adds up on slow links."""


class Checker:
    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._workload = workload
        self._history = workload.history
        self._violated = cluster.invariants.violated
        self._stuck_s = STUCK_SECONDS + STUCK_MESSAGES * cluster.options.latency[1]

    def check(self) -> list[Violation]:
        """Heal, wait for quiescence, run the checks and return all violations."""
        self._cluster.heal()
        self._workload.repair_workers()
        leader_s = LEADER_SECONDS + LEADER_MESSAGES * self._cluster.options.latency[1]
        if not self._wait(lambda: self._cluster.leader is not None, leader_s):
            self._violated("I16 no leader", "", f"{leader_s:.2f} s after everything was healed")
        self._probe()
        check_rolled_back(self._cluster, self._workload, self._wait)
        if self._cluster.options.has_health:
            check_recovery(self._cluster)
        for clients in filter(None, (self._workload.clients, self._workload.namespaces)):
            clients.is_stopped = True
        self._look_at_workflows()
        is_drained = self._drain()
        self._look_at(self._workload.kv)
        self._look_at(self._workload.namespaces)
        if not self._wait(self._are_equal, EQUAL_SECONDS):
            self._violated("I16 nodes differ", "", self._applied_indexes())
        elif not is_drained:
            self._violated(
                "I16 work is left", "", f"{self._live()} tasks, none ended in {self._stuck_s:.1f} s"
            )
        self._look_at_tasks()
        for node in self._cluster.nodes:
            if node.broker is not None:
                node.broker.check()
        check_idle_restart(self._cluster)
        if self._cluster.options.forms_with_all:
            check_wiped_majority(self._cluster, self._workload, self._wait)
        return self._cluster.invariants.violations

    def _wait(self, holds: object, seconds: float) -> bool:
        assert callable(holds)
        end = self._world.now + seconds
        while not holds():
            if self._world.now >= end:
                return False
            self._world.run_until(min(end, self._world.now + STEP_SECONDS))
        return True

    def _probe(self) -> None:
        """Check that the cluster accepts new tasks."""
        end = self._world.now + EQUAL_SECONDS
        probes: list[bytes] = []
        while self._world.now < end:
            probes += self._workload.clients.submit(1)
            self._world.run_until(self._world.now + STEP_SECONDS)
            if sum(self._history.submits[task_id].outcome == OK for task_id in probes) >= PROBES:
                return
        self._violated("I16 not live", "", f"{len(probes)} probes in {EQUAL_SECONDS} s after healing")

    def _drain(self) -> bool:
        """Wait for all tasks to finish. Return False if none finishes for `_stuck_s`."""
        left, since = self._live(), self._world.now
        while left != 0 and self._world.now - since < self._stuck_s:
            self._world.run_until(self._world.now + STEP_SECONDS)
            before, left = left, self._live()
            if left != before:
                since = self._world.now
        return left == 0

    def _live(self) -> int:
        leader = self._cluster.leader
        return (
            len(leader.broker.machine.state.live_tasks)
            if leader is not None and leader.broker is not None
            else -1
        )

    def _are_equal(self) -> bool:
        running = [node.broker for node in self._cluster.nodes if node.broker is not None]
        if len(running) < len(self._cluster.nodes) or len({one.applied_index for one in running}) > 1:
            return False
        return len({one.digest() for one in running}) == 1

    def _applied_indexes(self) -> str:
        return ", ".join(
            f"{node.name}: {node.broker.applied_index}" if node.broker is not None else f"{node.name}: down"
            for node in self._cluster.nodes
        )

    def _look_at_workflows(self) -> None:
        workflows = self._workload.workflows
        if workflows is not None:
            workflows.is_stopped = True
            if not self._wait(lambda: not workflows.unfinished, WORKFLOW_SECONDS):
                self._violated("I21 workflow does not end", "", f"{len(workflows.unfinished)} are left")

    def _look_at(self, clients: KvClients | NamespaceClients | None) -> None:
        if clients is not None:
            clients.is_stopped = True
            if not self._wait(lambda: not clients.problems(), EQUAL_SECONDS):
                for problem in clients.problems():
                    self._violated(problem, "", f"{EQUAL_SECONDS} s after the last write")

    def _look_at_tasks(self) -> None:
        submits = self._history.submits
        acknowledged, refused = self._history.ended(OK), self._history.ended(FAILED)
        for node in self._cluster.nodes:
            if node.broker is None:
                continue
            found = {task_id: node.broker.find(task_id) for task_id in submits}
            lost = [task_id for task_id in acknowledged if found[task_id] is None]
            if lost:
                self._violated("I10 acknowledged lost", node.name, f"{len(lost)} of {len(acknowledged)}")
            risen = [task_id for task_id in refused if found[task_id] is not None]
            if risen:
                self._violated("I11 refused and there", node.name, f"{len(risen)} of {len(refused)}")
            self._look_at_ends(node, found)
        twice = [task_id for task_id, tokens in self._history.done.items() if len(set(tokens)) > 1]
        if twice:
            self._violated("I13 settled twice", "", f"{len(twice)} tasks were completed under two tokens")

    def _look_at_ends(self, node: SimNode, found: dict[bytes, int | EndedRecord | None]) -> None:
        assert node.broker is not None
        twice = [task_id for task_id, count in node.broker.ended.items() if count > 1]
        if twice:
            self._violated("I12 ended twice", node.name, f"{len(twice)} tasks")
        done = self._history.done
        undone = [task_id for task_id in done if not isinstance(found.get(task_id), EndedRecord)]
        if undone:
            self._violated("I12 end forgotten", node.name, f"{len(undone)} tasks that were settled")
