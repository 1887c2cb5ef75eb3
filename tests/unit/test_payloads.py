"""Payloads and results display as JSON values, within bounds."""

import json
from datetime import timedelta
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq.app.values.serialization import pack_arguments
from tq.model.payloads import DISPLAY_BYTES_MAX, readable_payload, readable_result


def test_call_displays_its_values() -> None:
    payload = pack_arguments((Decimal("1.10"), {1}, b"hi"), {"wait": {2: timedelta(minutes=1)}}, of="f")

    assert readable_payload(payload) == (
        "call",
        {"args": ["1.10", [1], {"base64": "aGk="}], "kwargs": {"wait": {"2": 60}}},
    )


def test_format_is_detected() -> None:
    assert readable_payload(b'{"a": NaN}') == ("json", {"a": "nan"})
    assert readable_result(b"*") == ("text", "*")
    assert readable_result(b"*", is_call=True) == ("msgpack", 42)


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc1", b"\x91" * 100 + b"\0", b"\xdc\x01\x00" * 999, b"a" * (DISPLAY_BYTES_MAX + 1)],
    ids=len,
)
def test_binary_deep_or_large_data_is_not_displayed(data: bytes) -> None:
    assert readable_payload(data) is None


@given(st.sampled_from([b"", b"\x81", b"\x92", b"\xd4", b"\xd6\xff"]), st.binary(max_size=6))
def test_any_bytes_give_valid_json(prefix: bytes, data: bytes) -> None:
    assert json.dumps(readable_payload(prefix + data), allow_nan=False, ensure_ascii=False).encode()
