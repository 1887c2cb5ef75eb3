"""Checks a JSON document against the schema of its view."""

import json
import re

import jsonschema_rs


def conforming(view, document):
    """Return the document, after checking its types and that it has no undeclared key."""
    schemas = {name: {**schema, "additionalProperties": False} for name, schema in view.definitions.items()}
    jsonschema_rs.validate({**view.schema, "components": {"schemas": schemas}}, document)
    return document


def described_default(field):
    found = re.search(r"Default: `(.*)`\.$", field.get("description", ""))
    return json.loads(found[1]) if found else None
