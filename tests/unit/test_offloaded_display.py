"""How a reference to an offloaded value is shown."""

import json

import msgpack
import pytest

from tests.support.references import reference
from tq.admin.output.humanize import decoded
from tq.broker.engine.queries.arguments import summarize
from tq.model.payloads import CALL_WITHOUT_INPUT, OFFLOADED_PREFIX, readable_payload, readable_result

SIZE = 2**28
SHOWN = {"offloaded": True, "bytes": SIZE}
VALUE, CALL = reference(SIZE), reference(SIZE, is_call=True)


@pytest.mark.parametrize(
    ("payload", "is_call"),
    [(VALUE, False), (CALL_WITHOUT_INPUT + CALL, True), (b"\x92\x91" + VALUE + CALL, True)],
    ids=["raw", "call", "call with a previous result"],
)
def test_a_payload_is_shown_by_its_size(payload, is_call):
    readable = readable_payload(payload)

    assert (*readable, readable.is_call) == ("offloaded", SHOWN, is_call)
    assert summarize(payload) == decoded(payload, readable) == json.dumps(SHOWN)


def test_a_result_is_shown_by_its_size():
    assert readable_result(VALUE) == readable_result(VALUE, is_call=True) == ("offloaded", SHOWN)


def test_a_previous_result_is_shown_among_the_arguments():
    assert readable_payload(b"\x92\x92" + VALUE + b"\x07\x80") == ("call", {"args": [SHOWN, 7], "kwargs": {}})


def test_the_members_of_a_group_are_shown_one_by_one():
    of_raw_handler = msgpack.packb(VALUE)

    assert readable_result(b"\x92" + VALUE + of_raw_handler) == ("msgpack", [SHOWN, SHOWN])
    assert readable_result(b"\x92\x90" + VALUE) == ("msgpack", [[], SHOWN])


@pytest.mark.parametrize(
    "data",
    [VALUE[:-1], VALUE + b"\x00", OFFLOADED_PREFIX, OFFLOADED_PREFIX + msgpack.packb([b"", "1", True])],
)
def test_a_malformed_reference_is_not_shown_as_one(data):
    readable = readable_payload(data)

    assert readable is None or readable.format == "msgpack"
