"""A replayed command must equal the proposed one in its types too, or replicas would differ."""

from typing import NamedTuple, get_args, get_origin, get_type_hints

import pytest

from tq.broker.engine.commit.codec import pack_entry, unpack_entry
from tq.broker.machine.commands import COMMANDS
from tq.broker.machine.decoding import row_decoder
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.messages import WorkflowNode
from tq.model.task import TaskSpec

SCALARS = {bool: True, int: 1, str: "text", bytes: b"\xff", dict[str, str]: {"key": "value"}}


def example_of(hint):
    """Build a value with every optional part present."""
    if hint in SCALARS:
        return SCALARS[hint]
    if hasattr(hint, "_fields"):
        return hint(*map(example_of, get_type_hints(hint).values()))
    if get_origin(hint) is tuple:
        return tuple(example_of(each) for each in get_args(hint) if each is not ...)
    return example_of(get_args(hint)[0])


@pytest.mark.parametrize("cls", COMMANDS, ids=lambda cls: cls.__name__)
def test_every_command_is_replayed_as_it_was_proposed(cls):
    command = example_of(cls)

    assert repr(unpack_entry(pack_entry(7, [command], SUPPORTED_VERSION))) == repr((7, [command], {}))


def test_fields_missing_from_an_older_row_take_their_defaults():
    assert repr(row_decoder(WorkflowNode)(((b"id", "mail"),))) == repr(WorkflowNode(TaskSpec(b"id", "mail")))


@pytest.mark.parametrize("hint", [tuple[TaskSpec, int], tuple[int, TaskSpec], TaskSpec | int])
def test_an_annotation_without_a_decoder_is_an_error_when_it_is_declared(hint):
    with pytest.raises(TypeError, match="cannot be decoded"):
        row_decoder(NamedTuple("Command", [("field", hint)]))
