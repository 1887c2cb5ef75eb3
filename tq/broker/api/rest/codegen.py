"""Rewrites the OpenAPI document into forms that client generators understand. It accepts the same bodies."""

import json
from typing import Any


def adapt_for_generators(document: dict[str, Any]) -> None:
    for model in document["components"]["schemas"].values():
        if "properties" in model:
            _hide_alternatives(model)
            for field in model["properties"].values():
                _describe_default(field)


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
