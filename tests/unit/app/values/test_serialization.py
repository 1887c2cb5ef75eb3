"""Serialization of arguments and results."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tq.app.values.serialization import (
    checked_result,
    pack_arguments,
    pack_result,
    unpack_arguments,
    unpack_result,
)
from tq.errors import BadRequest, PayloadTooLarge
from tq.model.task import PAYLOAD_BYTES_MAX

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary()
)
KEYS = st.text() | st.integers(0, 9) | st.tuples(st.text(), st.tuples(st.integers(0, 9)))
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
)


@settings(max_examples=50)
@given(st.lists(VALUES, max_size=4), st.dictionaries(st.text(), VALUES, max_size=4))
def test_arguments_arrive_as_they_were_sent(args: list[object], kwargs: dict[str, object]) -> None:
    assert unpack_arguments(pack_arguments(tuple(args), kwargs, of="f")) == (args, kwargs)


@given(VALUES)
def test_a_result_arrives_as_it_was_returned(value: object) -> None:
    assert unpack_result(pack_result(value)) == value


@given(st.binary())
def test_any_bytes_as_payload_are_arguments_or_a_clear_error(payload: bytes) -> None:
    try:
        unpack_arguments(payload)
    except BadRequest as error:
        assert "raw handler" in error.text


def test_an_empty_payload_is_a_call_without_arguments() -> None:
    assert unpack_arguments(b"") == ([], {})


def cyclic_list() -> list[object]:
    loop: list[object] = []
    loop.append(loop)
    return loop


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((1, range(2)), {}, "argument 2 (range)"),
        ((), {"when": object()}, "when (object)"),
        (([1, {"a": range(1)}],), {}, "argument 1[1]['a'] (range)"),
        ((10**5000,), {}, "argument 1 (int)"),
        (("\ud800",), {}, "argument 1 is not valid Unicode"),
        ((cyclic_list(),), {}, "nested more than 64 deep or contains itself"),
        (({(1, 2): 3, (1, object()): 4},), {}, "a key of argument 1[1] (object)"),
    ],
)
def test_error_names_the_unserializable_argument(
    args: tuple[object, ...], kwargs: dict[str, object], message: str
) -> None:
    with pytest.raises(BadRequest) as caught:
        pack_arguments(args, kwargs, of="shop.send")
    assert caught.value.text.startswith("shop.send: ")
    assert message in caught.value.text


def test_arguments_and_results_above_the_limit_are_refused() -> None:
    large = b"x" * (PAYLOAD_BYTES_MAX + 1)
    with pytest.raises(PayloadTooLarge):
        pack_arguments((large,), {}, of="f")
    with pytest.raises(PayloadTooLarge):
        pack_result(large)
    with pytest.raises(PayloadTooLarge):
        checked_result(large)


def test_decoding_a_raw_result_is_explained() -> None:
    with pytest.raises(BadRequest, match="raw handler"):
        unpack_result(b"\xc1 no msgpack")
