"""Rewrites the OpenAPI document into forms that client generators understand. It accepts the same bodies."""

from __future__ import annotations

import json
import re
from typing import Any

_OPERATION_IDS = {
    "POST /api/v1/tasks": "submit_task",
    "POST /api/v1/tasks/batch": "submit_tasks",
    "PATCH /api/v1/tasks/{task_id}": "update_task",
    "DELETE /api/v1/tasks/{task_id}": "cancel_task",
    "POST /api/v1/tasks/{task_id}/retry": "retry_task",
    "POST /api/v1/tasks/purge": "purge_tasks",
    "POST /api/v1/tasks/bulk/cancel": "cancel_tasks",
    "POST /api/v1/tasks/bulk/retry": "retry_tasks",
    "POST /api/v1/tasks/bulk/delete": "delete_tasks",
    "GET /api/v1/queues": "list_queues",
    "POST /api/v1/queues/{queue}/pause": "pause_queue",
    "POST /api/v1/queues/{queue}/resume": "resume_queue",
    "GET /api/v1/workers": "list_workers",
    "POST /api/v1/workers/{worker}/drain": "drain_worker",
    "GET /api/v1/cluster": "get_cluster",
    "POST /api/v1/cluster/transfer": "transfer_leadership",
    "GET /api/v1/stats": "get_stats",
    "GET /api/v1/series": "get_series",
    "GET /api/v1/failures": "list_failures",
    "GET /api/v1/dead-letters": "group_dead_letters",
    "GET /api/v1/search": "search_tasks",
    "GET /api/v1/timings": "get_timings",
    "GET /api/v1/me": "get_caller",
    "GET /api/v1/health": "get_health",
}
"""The function names of generated clients. Any other route is named after its handler."""


def adapt_for_generators(document: dict[str, Any]) -> None:
    for path, item in document["paths"].items():
        for method, operation in item.items():
            _name_operation(method, path, operation)
    for model in document["components"]["schemas"].values():
        if "properties" in model:
            _hide_alternatives(model)
            for field in model["properties"].values():
                _describe_default(field)


def _name_operation(method: str, path: str, operation: dict[str, Any]) -> None:
    """Replace FastAPI's id, which is the handler's name, the path and the method."""
    handler = operation["operationId"].removesuffix(re.sub(r"\W", "_", f"{path}_{method}"))
    name = _OPERATION_IDS.get(f"{method.upper()} {path}", handler)
    operation.update(operationId=name, summary=name.replace("_", " ").capitalize())


def _hide_alternatives(model: dict[str, Any]) -> None:
    """State a cross-field rule as a condition, which validators enforce and generators ignore.

    Generators read `anyOf` or `oneOf` as a union, and drop the properties beside it.
    """
    if rule := {keyword: model.pop(keyword) for keyword in ("anyOf", "oneOf") if keyword in model}:
        model.update({"if": rule, "else": {"not": {}}})


def _describe_default(field: dict[str, Any]) -> None:
    """Move `default` into the description.

    openapi-typescript makes a field with a default required. openapi-python-client sends the default, so
    `payload` would conflict with `payload_json`.
    """
    default = field.pop("default", None)
    if default is not None:
        field["description"] = f"{field.get('description', '')} Default: `{json.dumps(default)}`.".lstrip()
