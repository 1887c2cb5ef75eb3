"""Annotations that cannot be validated fail when the schema is built, not when a message arrives."""

from typing import Annotated, NamedTuple

import pytest

from tq.model.bounds import Bounds, Since
from tq.model.task import PriorityValue
from tq.protocol.fields import FieldError
from tq.protocol.schemas import schema_of


@pytest.mark.parametrize(
    "hint", [float, list[int], tuple[int, int], int | str, Annotated[int | None, Bounds(1, 2)]], ids=str
)
def test_annotation_without_a_wire_form_is_rejected(hint: object) -> None:
    with pytest.raises(TypeError, match="has no wire form"):
        schema_of(NamedTuple("Message", [("field", hint)]))


@pytest.mark.parametrize(
    "hint", [Annotated[PriorityValue, Since(2)], Annotated[PriorityValue | None, Since(2)]]
)
def test_version_marker_keeps_the_bounds(hint: object) -> None:
    schema = schema_of(NamedTuple("Message", [("field", hint)]))

    assert schema.read((255,)) == (255,)
    with pytest.raises(FieldError, match="0 to 255"):
        schema.read((256,))
