"""The cost per member of the largest group against that of a smaller one, on three nodes."""

from __future__ import annotations

from benchmarks.cluster_lab import ClusterLab, cluster_lab
from benchmarks.harness import Row, Target
from benchmarks.workflows.rounds import alternate
from benchmarks.workflows.tasks import serving, time_group

SMALL, LARGE = 5_000, 50_000
COST = Target(
    f"group of {LARGE:,} on three nodes, time per member against {SMALL:,}", "times", 1.3, 1.3, False
)
ELECTIONS = Target("elections during those groups", "", 0, 0, False)


def highest_term(running: ClusterLab) -> int:
    """Every election raises it, even one that nobody wins."""
    roles = running.brokers.roles
    roles.read()
    return max(role.term for role in roles.latest.values())


def microseconds_per_member(members: int) -> float:
    return time_group(members) / members * 1e6


def measure(rounds: int) -> list[Row]:
    with cluster_lab() as running, serving(running.directory, running.addresses):
        time_group(SMALL)
        term = highest_term(running)
        costs = alternate(
            lambda: microseconds_per_member(LARGE), lambda: microseconds_per_member(SMALL), rounds
        )
        elections = highest_term(running) - term
    return [
        costs.row(COST, "µs", "from building the group to the join's result"),
        Row(ELECTIONS, elections, "the increase of the Raft term"),
    ]
