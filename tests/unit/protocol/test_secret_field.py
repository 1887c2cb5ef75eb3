"""The validator of HELLO's key accepts what `Line` does, and never quotes a value."""

import pytest

from tq.protocol.fields import FieldError, Secret


def test_any_line_is_accepted() -> None:
    assert Secret(4).read_column(["", "a é", "abcd"]) == ["", "a é", "abcd"]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (1234, "the key is not a string of 0 to 4 characters"),
        ("abcde", "the key is not a string of 0 to 4 characters"),
        ("a\tb", "the key has the control character U+0009; remove it"),
    ],
)
def test_the_error_does_not_quote_the_value(value: object, text: str) -> None:
    with pytest.raises(FieldError) as raised:
        Secret(4).read(value)

    assert raised.value.text == text
