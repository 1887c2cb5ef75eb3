"""A follower that returns with an older copy of its disk, and a majority that returns with empty disks.

- I44: a node that has lost acknowledged entries catches up, or the leader names it. It names no other node.
- I45: the cluster still commits when its quorum needs that node.
- I46: with `forms_with_all`, a wiped majority acknowledges no write.
"""

from collections.abc import Callable
from copy import deepcopy

from tests.sim.cluster import Cluster
from tests.sim.history import OK
from tests.sim.node import SimNode
from tests.sim.workload import Workload

DOWN_SECONDS = 0.3
SETTLE_SECONDS = 20.0
WIPED_SECONDS = 4.0
"""Long enough for an election and a commit."""

Wait = Callable[[Callable[[], bool], float], bool]


def roll_back_later(cluster: Cluster, node: SimNode, seconds: float) -> None:
    """Copy the node's disk now, and restart it from that copy after `seconds`."""
    image = deepcopy(node.drive, {id(node.disk): node.disk})
    disks = [each.disk_id for each in cluster.nodes]

    def stop() -> None:
        if not cluster.is_healed:
            node.kill()
            cluster.world.after(DOWN_SECONDS, restore)

    def restore() -> None:
        has_same_disks = disks == [each.disk_id for each in cluster.nodes]
        if node.process is None and has_same_disks and _may_forget(cluster, node):
            node.restore_disk(image)
        node.start()

    cluster.world.after(seconds, stop)


def _may_forget(cluster: Cluster, node: SimNode) -> bool:
    """Whether every other node has its last entry, from its last term, so its acks and votes are spare.

    Otherwise it could form a majority with a stale node and lose writes, which neither of them can know.
    """
    if not cluster.may_lose(node):
        return False
    index, term = node.drive.last_index, node.drive.state().term
    return all(each.drive.term_at(index) == term for each in cluster.nodes)


def check_rolled_back(cluster: Cluster, workload: Workload, wait: Wait) -> None:
    """Call it once the faults have been healed. It leaves no node rolled back."""
    node = next((each for each in cluster.nodes if each.is_rolled_back), None)
    if node is None:
        return

    def is_named() -> bool:
        return cluster.is_whole and node.name in cluster.leader.raft.rolled_back

    if not wait(lambda: is_named() or not node.is_rolled_back, SETTLE_SECONDS):
        cluster.invariants.violated("I44 old disk not named", node.name, f"it lacks {node.lost_index}")
    elif node.is_rolled_back:
        cluster.invariants.covered("old disks named")
        others = [each for each in cluster.nodes if each not in (node, cluster.leader)]
        for each in others[: len(cluster.nodes) // 2]:
            each.is_held_down = True
            each.kill()
        if not _commits(workload, wait, SETTLE_SECONDS):
            cluster.invariants.violated("I45 stuck on an old disk", node.name, "no write was acknowledged")
        cluster.heal()


def check_wiped_majority(cluster: Cluster, workload: Workload, wait: Wait) -> None:
    """Stop all nodes, and start a majority with empty disks. The others may return. This ends the run."""
    if not wait(lambda: cluster.is_whole, SETTLE_SECONDS):
        return
    rng, count = cluster.world.stream("wipe"), len(cluster.nodes)
    wiped = rng.sample(cluster.nodes, rng.randrange(count // 2 + 1, count))
    for node in cluster.nodes:
        if node in wiped:
            node.lose_disk()
        else:
            node.kill()
        cluster.world.after(rng.uniform(0, DOWN_SECONDS if node in wiped else 2 * WIPED_SECONDS), node.start)
    cluster.invariants.covered("majorities wiped")
    if _commits(workload, wait, WIPED_SECONDS):
        cluster.invariants.violated("I46 second history", "", "a wiped majority acknowledged a write")


def _commits(workload: Workload, wait: Wait, seconds: float) -> bool:
    probes: list[bytes] = []

    def probe() -> bool:
        probes.extend(workload.clients.submit(1))
        return any(workload.history.submits[task_id].outcome == OK for task_id in probes)

    return wait(probe, seconds)
