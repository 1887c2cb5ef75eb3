"""Python gives what the vectors say. `packaging/typescript/test` holds TypeScript to the same files."""

import json
from pathlib import Path

import pytest

from tests.conformance.python_values import TYPES, evaluate
from tq import App, BadRequest
from tq.app.idempotency import derive_id, derive_key
from tq.app.values.serialization import pack_result, unpack_result
from tq.model.ids import to_text
from tq.model.masked_urls import mask_urls
from tq.model.parsing import duration_ms


def vectors(name):
    rows = json.loads((Path(__file__).parent / "vectors" / f"{name}.json").read_text())
    return pytest.mark.parametrize("vector", rows, ids=range(len(rows)))


@vectors("values")
def test_values(vector):
    value, packed = evaluate(vector["python"]), bytes.fromhex(vector["msgpack"])

    assert pack_result(value, TYPES) == packed
    assert vector.get("isOneWay") or unpack_result(packed) == value


@vectors("durations")
def test_durations(vector):
    if vector["ms"] is None:
        with pytest.raises(BadRequest):
            duration_ms(vector["duration"], "delay")
    else:
        assert duration_ms(vector["duration"], "delay") == vector["ms"]


@vectors("idempotency")
def test_idempotency_keys(vector):
    *parts, key = vector.values()

    assert derive_key(*parts) == key


@vectors("sent_ids")
def test_the_ids_that_a_step_sends(vector):
    assert to_text(derive_id(vector["key"], vector["number"])) == vector["id"]


@vectors("keys")
def test_keys(vector):
    """A key of null is one that Python replaces with a hash, and TypeScript refuses."""
    task = App().task(name="t", fair_by=vector["template"])(lambda a=0, b=0: None)

    key = task.prepare(**vector["input"]).task.spec_with(b"").flow.fair_key

    assert key == vector["key"] if vector["key"] is not None else "#" in key


@vectors("masked_urls")
def test_masked_urls(vector):
    masked = vector.get("masked", vector["text"])

    assert mask_urls(vector["text"]) == mask_urls(masked) == masked
