"""Endpoints that create, list, change and delete namespaces."""

from typing import Annotated, TypeAlias

from fastapi import Path
from pydantic import ConfigDict, Field

from tq.broker.api.rest.models.flow import RateText
from tq.broker.api.rest.models.parameters import NoQuery
from tq.broker.api.rest.models.requests import StrictBody
from tq.broker.api.rest.models.types import NamespaceName, Quota, Retention
from tq.broker.api.rest.router import Router
from tq.errors import BadRequest
from tq.json_views.namespaces import NAMESPACE, NAMESPACES
from tq.messages import (
    BROKER_RETENTION,
    CreateNamespace,
    DeleteNamespace,
    ListNamespaces,
    NamespaceSettings,
    UpdateNamespace,
)
from tq.model.limits import NAMESPACE_RATE_PERIOD_MS_MAX
from tq.model.parsing import parse_rate

NamespacePath: TypeAlias = Annotated[NamespaceName, Path(description="The namespace.")]
_RetentionOrBrokers: TypeAlias = Annotated[
    Retention | None, Field(description="0 is for ever, and null is the broker's setting.")
]


class _Settings(StrictBody):
    max_waiting: Annotated[Quota | None, Field(description="Null is no limit. It starts at 10,000.")] = None
    submit_rate: Annotated[RateText | None, Field(description="Tasks per period. Null is no limit.")] = None
    max_connections: Annotated[Quota | None, Field(description="On each node. Null is no limit.")] = None
    retention_seconds: _RetentionOrBrokers = None
    dead_letter_retention_seconds: _RetentionOrBrokers = None

    def given(self) -> dict[str, int]:
        """Return the fields of `NamespaceSettings` that were sent. Raises BadRequest."""
        sent = {name: getattr(self, name) for name in self.model_fields_set}
        given: dict[str, int] = {
            name: sent[name] or 0 for name in ("max_waiting", "max_connections") if name in sent
        }
        for name in ("retention", "dead_letter_retention"):
            if f"{name}_seconds" in sent:
                period_ms = sent[f"{name}_seconds"]
                given[f"{name}_ms"] = BROKER_RETENTION if period_ms is None else period_ms
        if self.submit_rate is not None:
            given["submit_limit"], given["submit_period_ms"] = parse_rate(self.submit_rate)
            if given["submit_period_ms"] > NAMESPACE_RATE_PERIOD_MS_MAX:
                raise BadRequest("submit_rate: the period should be at most a day")
        elif "submit_rate" in sent:
            given["submit_limit"] = 0
        return given


class NewNamespace(_Settings):
    """A namespace's name, quotas and retention periods."""

    name: NamespaceName


class NamespaceChanges(_Settings):
    """The settings to change. Omitted ones keep their values."""

    model_config = ConfigDict(json_schema_extra={"minProperties": 1, "example": {"max_waiting": 50_000}})


class DeleteQuery(NoQuery):
    confirm: Annotated[
        str, Field(description="The namespace's name again. Without it, nothing is deleted.")
    ] = ""


def add_namespace_routes(api: Router) -> None:

    @api.translate("GET /namespaces", NAMESPACES, "The namespaces")
    def list_namespaces() -> ListNamespaces:
        """List the namespaces that the key reaches, with their settings and usage."""
        return ListNamespaces()

    @api.translate("POST /namespaces", NAMESPACE, "The namespace")
    def create_namespace(body: NewNamespace) -> CreateNamespace:
        """Create an empty namespace. If it exists with the same settings, nothing changes."""
        return CreateNamespace(body.name, NamespaceSettings(**body.given()))

    @api.translate("PATCH /namespaces/{name}", NAMESPACE, "The namespace")
    def update_namespace(name: NamespacePath, body: NamespaceChanges) -> UpdateNamespace:
        """Change a namespace's quotas or retention periods."""
        if not (given := body.given()):
            raise BadRequest('body: nothing to change; send a setting, as in {"max_waiting": 50000}')
        return UpdateNamespace(name, **given)

    @api.translate("DELETE /namespaces/{name}", None)
    def delete_namespace(name: NamespacePath, query: DeleteQuery) -> DeleteNamespace:
        """Permanently delete a namespace with everything in it, and disconnect its callers."""
        if query.confirm != name:
            raise BadRequest(f"confirm: this permanently deletes all data in {name!r}; send ?confirm={name}")
        return DeleteNamespace(name)
