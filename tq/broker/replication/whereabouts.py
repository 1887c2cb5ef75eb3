"""Where the configuration file says that nodes are, beside what the cluster has agreed on.

The log's word counts, for files are changed one by one. But when nodes have moved, the log's addresses lead nowhere, and
only the files know better: they are dialled, too (who answers proves who it is), and people are told.
"""

from __future__ import annotations

from tq.broker.replication.membership import Configuration
from tq.logs import get_logger

_log = get_logger("raft")


class ConfiguredAddresses:
    def __init__(self, file: Configuration) -> None:
        self.by_file = {node: file.address(node) for node in file.nodes}
        """Node id -> host:port; this node's own, too."""
        self._told: set[tuple[str, str]] = set()

    def compare(self, agreed: Configuration) -> None:
        """Tell of every node that is elsewhere by the file; of each difference once, as long as it lasts."""
        differing = {
            (node, agreed.address(node))
            for node, address in self.by_file.items()
            if agreed.address(node) not in ("", address)
        }
        for node, address in sorted(differing - self._told):
            own = self.by_file[node]
            stays = " --observer" if node in agreed.observers and node not in agreed.joining else ""
            _log.warning(
                "address_differs",
                f"{node} is at {own} by this node's configuration file, and at {address} by what the cluster has agreed on: "
                f"`tq-admin add-node {node} {own}{stays}` tells the cluster, if the file is right",
                peer=node,
            )
        self._told = differing
