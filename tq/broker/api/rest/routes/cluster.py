"""Cluster status, membership and leadership endpoints."""

from typing import Annotated, TypeAlias

from fastapi import Path

from tq.broker.api.rest.models.requests import NewNode, TransferBody
from tq.broker.api.rest.models.types import Name
from tq.broker.api.rest.router import Router
from tq.json_views.cluster import CLUSTER
from tq.messages import AddNode, GetCluster, RemoveNode, TransferLeadership
from tq.protocol.validate import check_request

NodePath: TypeAlias = Annotated[Name, Path(description="The node's id.")]


def add_cluster_routes(api: Router) -> None:

    @api.translate("GET /cluster", CLUSTER, "The members")
    def get_cluster() -> GetCluster:
        """List the members with their roles, versions and replication lag."""
        return GetCluster()

    @api.translate("POST /cluster/nodes", CLUSTER)
    def add_node(body: NewNode) -> AddNode:
        """Add a node as an observer. It becomes a voter once it has caught up."""
        return check_request(AddNode(body.node_id, body.address, body.votes))

    @api.translate("DELETE /cluster/nodes/{node_id}", CLUSTER)
    def remove_node(node_id: NodePath) -> RemoveNode:
        """Remove a node. A leader transfers leadership first."""
        return check_request(RemoveNode(node_id))

    @api.translate("POST /cluster/transfer", CLUSTER, body_required=False)
    def transfer_leadership(body: TransferBody) -> TransferLeadership:
        """Transfer leadership to the named voter, or to the most up-to-date one."""
        return check_request(TransferLeadership(body.node_id))
