"""Cluster status, membership and leadership endpoints."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from fastapi import APIRouter, Path, Query
from starlette.requests import Request
from starlette.responses import Response

from tq import json_views
from tq.broker.api.rest.bodies import BodyReader
from tq.broker.api.rest.dispatch import RestDispatcher
from tq.broker.api.rest.errors import json_response
from tq.broker.api.rest.models.parameters import NoQuery
from tq.broker.api.rest.models.requests import NewNode, TransferBody
from tq.broker.api.rest.models.responses import ClusterShown
from tq.broker.api.rest.models.types import Name
from tq.broker.api.rest.openapi import route_spec
from tq.messages import AddNode, Cluster, GetCluster, RemoveNode, TransferLeadership
from tq.protocol.validate import check_request

NodePath: TypeAlias = Annotated[Name, Path(description="The node's id.")]


def add_cluster_routes(router: APIRouter, dispatcher: RestDispatcher, bodies: BodyReader) -> None:

    @router.get("/cluster", **route_spec(GetCluster, response=ClusterShown, text="The members"))
    async def cluster(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """List the members with their roles, versions and replication lag."""
        return json_response(json_views.of_cluster(await dispatcher.call(request, GetCluster(), Cluster)))

    @router.post("/cluster/nodes", **route_spec(AddNode, response=ClusterShown, body=NewNode))
    async def add_node(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Add a node as an observer. It becomes a voter once it has caught up."""
        body = await bodies.model(request, NewNode)
        message = check_request(AddNode(body.node_id, body.address, body.votes))
        return json_response(json_views.of_cluster(await dispatcher.call(request, message, Cluster)))

    @router.delete("/cluster/nodes/{node_id}", **route_spec(RemoveNode, response=ClusterShown))
    async def remove_node(
        request: Request, node_id: NodePath, query: Annotated[NoQuery, Query()]
    ) -> Response:
        """Remove a node. A leader transfers leadership first."""
        message = check_request(RemoveNode(node_id))
        return json_response(json_views.of_cluster(await dispatcher.call(request, message, Cluster)))

    @router.post(
        "/cluster/transfer",
        **route_spec(TransferLeadership, response=ClusterShown, body=TransferBody, body_required=False),
    )
    async def transfer(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Transfer leadership to the named voter, or to the most up-to-date one."""
        body = await bodies.model(request, TransferBody)
        message = check_request(TransferLeadership(body.node_id))
        return json_response(json_views.of_cluster(await dispatcher.call(request, message, Cluster)))
