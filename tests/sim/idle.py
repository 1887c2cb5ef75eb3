"""A follower that restarts after the last write.

- I47: every node of an idle cluster reaches the leader's commit index, without the help of a further write.
"""

from tests.sim.cluster import Cluster

ACKNOWLEDGE_SECONDS = 2.0
DOWN_SECONDS = (0.0, 0.3)
SETTLE_SECONDS = 4.0
SETTLE_MESSAGES = 20
"""Network hops, which matter on slow links."""


def check_idle_restart(cluster: Cluster) -> None:
    """Kill a follower when it has acknowledged the last entry, and so before it learns of the commit."""
    leader = cluster.leader
    if leader is None or leader.broker is None or not cluster.is_whole:
        return
    world = cluster.world
    rng = world.stream("idle")
    follower = rng.choice([node for node in cluster.nodes if node is not leader])
    raft = leader.raft
    index = raft.commit_index + 1
    leader.ask(lambda _: leader.broker.write_once())
    world.run_until(
        world.now + ACKNOWLEDGE_SECONDS, unless=lambda: raft.matches().get(follower.name, 0) >= index
    )
    follower.kill()
    world.after(rng.uniform(*DOWN_SECONDS), follower.start)
    cluster.invariants.covered("idle restarts")

    def commits() -> dict[str, int]:
        return {node.name: node.raft.commit_index if node.raft else 0 for node in cluster.nodes}

    def is_settled() -> bool:
        return follower.raft is not None and len(set(commits().values())) == 1

    world.run_until(
        world.now + SETTLE_SECONDS + SETTLE_MESSAGES * cluster.options.latency[1], unless=is_settled
    )
    if not is_settled():
        cluster.invariants.violated("I47 idle node behind", follower.name, f"commit indexes: {commits()}")
