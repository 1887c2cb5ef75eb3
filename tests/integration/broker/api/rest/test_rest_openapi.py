"""Rules that keep the whole OpenAPI document usable by client generators, which `make interop` runs."""

import re

import jsonschema_rs
import pytest
import uvloop

from tests.integration.broker.api.rest.serving import scripted
from tests.support.json_schemas import described_default
from tests.support.samples import SAMPLES


@pytest.fixture(scope="module")
def document():
    async def read():
        async with scripted() as server:
            return (await server.http.get("/openapi.json")).json()

    return uvloop.run(read())


def objects_in(node, path=""):
    """Yield (path, schema) for every object schema with named properties, at any depth."""
    if isinstance(node, dict) and node.get("type") == "object" and "properties" in node:
        yield path, node
    if isinstance(node, dict | list):
        for key, child in node.items() if isinstance(node, dict) else enumerate(node):
            yield from objects_in(child, f"{path}/{key}")


def fields_in(document):
    return {
        f"{path}/{name}": field
        for path, model in objects_in(document)
        for name, field in model["properties"].items()
    }


def is_valid(document, schema, value):
    return jsonschema_rs.is_valid({**schema, "components": document["components"]}, value)


def test_no_object_looks_like_a_union(document):
    objects = dict(objects_in(document))

    assert "/components/schemas/NewTask" in objects
    assert [path for path, model in objects.items() if model.keys() & {"anyOf", "oneOf", "allOf"}] == []


def test_no_field_has_the_default_keyword(document):
    assert [path for path, field in fields_in(document).items() if "default" in field] == []


def test_described_defaults_are_valid_values(document):
    fields = fields_in(document)
    defaults = {path: described_default(field) for path, field in fields.items()}

    assert defaults["/components/schemas/NewTask/timeout_seconds"] == 300
    for path, default in defaults.items():
        assert default is None or is_valid(document, fields[path], default), path


def test_operation_ids_are_unique_function_names(document):
    names = [operation["operationId"] for item in document["paths"].values() for operation in item.values()]

    assert {"submit_task", "submit_tasks", "get_task", "list_tasks", "cancel_task"} <= set(names)
    assert [name for name in names if not re.fullmatch("[a-z]+(_[a-z]+)*", name)] == []
    assert [name for name in names if names.count(name) > 1] == [], "rename their functions"


@pytest.mark.parametrize(
    ("model", "valid", "invalid"),
    [
        ("NewTask", {"task_type": "t"}, {"task_type": "t", "unique_ttl": 1}),
        ("NewTask", {"task_type": "t", "payload": ""}, {"task_type": "t", "payload": "", "payload_json": 1}),
        ("RetryPolicyBody", {"strategy": "custom", "delays_seconds": [1]}, {"strategy": "custom"}),
        ("CancelManyBody", {"filter": {}}, {}),
        ("UpdateBody", {"run_now": True}, {"run_now": False}),
    ],
)
def test_validators_still_enforce_cross_field_rules(document, model, valid, invalid):
    schema = {"$ref": f"#/components/schemas/{model}"}

    assert is_valid(document, schema, valid)
    assert not is_valid(document, schema, invalid)


def test_every_request_that_a_route_sends_has_a_rest_sample(document):
    routed = {
        operation.get("x-tq-verb") for path in document["paths"].values() for operation in path.values()
    }

    assert routed - {cls.__name__ for cls, sample in SAMPLES.items() if sample.rest} <= {None}
