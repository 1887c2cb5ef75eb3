"""Calls about the cluster: who is in it, taking nodes in and out, handing over the lead."""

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


def add_cluster_routes(router: APIRouter, gate: RestDispatcher, bodies: BodyReader) -> None:

    @router.get("/cluster", **route_spec(GetCluster, answer=ClusterShown, text="The members"))
    async def cluster(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """The brokers of the cluster: what each says of itself, and how far it lags."""
        return json_response(json_views.of_cluster(await gate.call(request, GetCluster(), Cluster)))

    @router.post("/cluster/nodes", **route_spec(AddNode, answer=ClusterShown, body=NewNode))
    async def add_node(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Take a node in. It begins as an observer and votes as soon as it has caught up."""
        body = await bodies.model(request, NewNode)
        verb = check_request(AddNode(body.node_id, body.address, body.votes))
        return json_response(json_views.of_cluster(await gate.call(request, verb, Cluster)))

    @router.delete("/cluster/nodes/{node_id}", **route_spec(RemoveNode, answer=ClusterShown))
    async def remove_node(
        request: Request, node_id: NodePath, query: Annotated[NoQuery, Query()]
    ) -> Response:
        """Take a node out. A leader hands over first."""
        verb = check_request(RemoveNode(node_id))
        return json_response(json_views.of_cluster(await gate.call(request, verb, Cluster)))

    @router.post(
        "/cluster/transfer",
        **route_spec(TransferLeadership, answer=ClusterShown, body=TransferBody, body_required=False),
    )
    async def transfer(request: Request, query: Annotated[NoQuery, Query()]) -> Response:
        """Let another voting node lead: the one that is named, or the one that is furthest on."""
        body = await bodies.model(request, TransferBody)
        verb = check_request(TransferLeadership(body.node_id))
        return json_response(json_views.of_cluster(await gate.call(request, verb, Cluster)))
