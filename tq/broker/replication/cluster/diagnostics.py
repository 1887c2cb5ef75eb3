"""Why nobody leads, in words for whoever runs the cluster."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from tq.broker.replication.raft.membership import Configuration


def diagnose_no_leader(
    configuration: Configuration,
    node: str,
    *,
    connected: Collection[str],
    refusals: Mapping[str, str],
    holds_nothing: bool,
    disk: str = "",
) -> tuple[str, ...]:
    """What stands in the way of a leader as `node` sees it; empty = nothing does, and one is being elected.

    disk: the node's own.
    connected: peers with whom there is a stream. refusals: peer -> why one of the two does not let the other in.
    """
    found = []
    voters = configuration.voters
    needed = len(voters) // 2 + 1
    is_shut_out = holds_nothing and bool(refusals)
    away = [
        peer for peer in configuration.voters_except(node) if peer not in connected and peer not in refusals
    ]
    # Whatever the reason of a refusal, the two do not vote for each other; who is shut out votes for nobody.
    helpless = {node} if is_shut_out else set(refusals)
    if away and len(set(voters) - set(away) - helpless) < needed:
        found.append(
            f"{', '.join(away)} cannot be reached, and {needed} of the {len(voters)} nodes that vote must be up"
        )
    found += [refusals[peer] for peer in sorted(refusals)]
    if is_shut_out:
        found.append(
            "this node holds nothing yet, and has no part in elections before it is let in: see 'When nobody leads' in "
            "docs/cluster.md"
        )
    elif holds_nothing and node not in voters:
        found.append(
            "this node does not vote before a leader has taken it in: in a new cluster, where there is none yet, start "
            "the nodes without `join`"
        )
    elif not found and configuration.disk(node) not in ("", disk):
        found.append(
            f"the cluster knows {node} with another data directory than this one: it does not lead before a leader has taught "
            "it. If its own data was put back here, see 'When nobody leads' in docs/cluster.md"
        )
    return tuple(found)
