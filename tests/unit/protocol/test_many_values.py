"""Frames that are small on the wire, and would be large in memory."""

import tracemalloc

import pytest

from tests.unit.protocol.pairs import open_pair, refusal_of
from tq.model import limits
from tq.protocol.operations import FrameType


@pytest.mark.parametrize("value", [b"\x80", b"\x01", b"\xa2ab"], ids=["maps", "numbers", "texts"])
def test_a_frame_of_millions_of_tiny_values_is_refused_before_all_of_them_are_made(value: bytes) -> None:
    pair, row = open_pair(), b"\xdc\x13\x88" + value * 5_000
    rows = (limits.FRAME_BYTES_MAX - 100) // len(row)
    content = b"\x92\x01\xdd" + rows.to_bytes(4, "big") + row * rows
    tracemalloc.start()
    try:
        text = refusal_of(pair, FrameType.SUBMIT_TASK, content)
        assert tracemalloc.get_traced_memory()[1] < 10 * len(content)
    finally:
        tracemalloc.stop()

    assert "more than" in text and "smaller batches" in text
