"""What the members tell each other outside the log: the condition of their disks, and the backup's progress.

It does no I/O, so the simulator runs it too.
"""

from collections.abc import Collection

from tq.broker.replication.disk_watch import DiskCondition
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import NodeReport

_PROBLEMS = {
    DiskCondition.SLOW: "the disk of node {node} is slow, so that node avoids leading",
    DiskCondition.STALLED: "the disk of node {node} is not responding; {quorum}",
    DiskCondition.CORRUPT: "node {node} has read corrupt data from its disk, and must resync",
    DiskCondition.UNREADABLE: "node {node} cannot read some data from its disk, so that node avoids leading",
}


class DiskReports:
    """The condition of each member's disk. A member that has not reported counts as good.

    unfit: the members that should not lead, this node included. `RaftCore` reads this set.
    """

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._conditions: dict[str, DiskCondition] = {}
        self.unfit: set[str] = set()

    @property
    def own(self) -> DiskCondition:
        return self._conditions.get(self._node_id, DiskCondition.GOOD)

    def on_report(self, peer: str, report: NodeReport) -> None:
        """Record a peer's report on its disk.

        A later release may have further conditions, which count as the worst one here.
        """
        is_known = report.disk_condition <= max(DiskCondition)
        self.note(peer, DiskCondition(report.disk_condition) if is_known else DiskCondition.CORRUPT)

    def note(self, node: str, condition: DiskCondition) -> None:
        self._conditions[node] = condition
        (self.unfit.add if condition else self.unfit.discard)(node)

    def note_silent(self, peer: str) -> None:
        """Forget the report of a peer that is silent, and so cannot take over."""
        self._conditions.pop(peer, None)
        self.unfit.add(peer)

    def can_spare_this_node(self, configuration: Configuration) -> bool:
        """Whether the other voters have a quorum that can write, and has found no corruption."""
        able = [
            peer
            for peer in configuration.voters_except(self._node_id)
            if peer not in self.unfit or self._conditions.get(peer) is DiskCondition.SLOW
        ]
        return 2 * len(able) > len(configuration.voters)

    def describe(self, configuration: Configuration, missing: Collection[str]) -> tuple[str, ...]:
        """Return a line for each peer whose disk has a problem."""
        voters, conditions = configuration.voters, self._conditions
        stalled = {node for node, condition in conditions.items() if condition is DiskCondition.STALLED}
        writing = len(set(voters) - stalled - set(missing))
        quorum = f"{writing} of {len(voters)} voters can write and a quorum needs {len(voters) // 2 + 1}"
        return tuple(
            _PROBLEMS[condition].format(node=node, quorum=quorum if node in voters else "it does not vote")
            for node in configuration.nodes_except(self._node_id)
            if node not in missing and (condition := conditions.get(node))
        )
