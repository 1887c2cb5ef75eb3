"""Check the hand-written parts of docs/reference/protocol.md against the code.

`make generated` checks the rest.
"""

import ast
import re
from typing import Any, NamedTuple, cast

import msgpack
import pytest

from tests.support.paths import ROOT
from tests.unit.protocol.pairs import Pair, new_pair
from tq.errors import BY_CODE
from tq.messages import (
    Ping,
    Submit,
)
from tq.model import limits
from tq.model.task import Cause, State, TaskSpec
from tq.protocol.connection import Connection
from tq.protocol.events import (
    CloseReceived,
    Event,
    HelloReceived,
    PushReceived,
    ReplyReceived,
    RequestReceived,
    RequestRefused,
    Welcomed,
)
from tq.protocol.operations import OPERATIONS, FrameType, Idempotency

PAGE = (ROOT / "docs/reference/protocol.md").read_text()


class Step(NamedTuple):
    """One frame of an example. body: its fields, as the page writes them."""

    sender: str
    kind: str
    body: list[Any]
    data: bytes


def conversations() -> list[list[Step]]:
    return [steps_of(block) for block in re.findall(r"```frames\n(.*?)```", PAGE, re.DOTALL)]


def steps_of(block: str) -> list[Step]:
    steps = []
    for entry in re.split(r"\n(?=peer |broker )", block.strip("\n")):
        lines = entry.splitlines()
        code = [line for line in lines if re.fullmatch(r"    [0-9a-f ]+", line)]
        said = " ".join(line.strip() for line in lines if line not in code)
        sender, kind, literal = said.split(" ", 2)
        steps.append(Step(sender, kind, value_of(literal), bytes.fromhex("".join(code))))
    return steps


def value_of(literal: str) -> Any:
    literal = re.sub(r"h'([0-9a-f]*)'", lambda found: repr(bytes.fromhex(found[1])), literal)
    for word, python in (("true", "True"), ("false", "False"), ("nil", "None")):
        literal = re.sub(rf"\b{word}\b", python, literal)
    return ast.literal_eval(literal)


def reencode(sender: Connection, event: Event, step: Step) -> None:
    """Re-encode a decoded event."""
    if sender.pending_out_bytes:
        return  # it replied automatically, with a NACK or to a ping
    if isinstance(event, HelloReceived):
        sender.start_hello(event.role, event.token, event.name, event.software)
    elif isinstance(event, Welcomed):
        sender.accept_hello(event.node_id, event.cluster_id, heartbeat_ms=event.heartbeat_ms)
    elif isinstance(event, RequestReceived):
        assert sender.send_request(event.request) == event.request_id
    elif isinstance(event, RequestRefused):
        sender.send_request(Submit(tuple(TaskSpec(*row) for row in step.body[1])))
    elif isinstance(event, ReplyReceived):
        sender.send_reply(event.request_id, event.reply)
    elif isinstance(event, PushReceived):
        sender.send_push(event.push)
    else:
        assert isinstance(event, CloseReceived)
        sender.send_close(event.error)


@pytest.mark.parametrize("steps", conversations(), ids=lambda steps: steps[0].body[1])
def test_example_bytes_match_their_literals(steps: list[Step]) -> None:
    for step in steps:
        assert int.from_bytes(step.data[:4], "big") == len(step.data) - 4
        assert step.data[4] == FrameType[step.kind]
        assert msgpack.unpackb(step.data[5:]) == step.body


@pytest.mark.parametrize("steps", conversations(), ids=lambda steps: steps[0].body[1])
def test_examples_round_trip(steps: list[Step]) -> None:
    pair: Pair = new_pair(version=steps[0].body[0])
    for step in steps:
        by_peer = step.sender == "peer"
        sender, receiver = (pair.peer, pair.broker) if by_peer else (pair.broker, pair.peer)

        received = receiver.receive(step.data)
        if received:
            reencode(sender, received[0], step)
        elif step.kind == "PING":
            sender.send_request(Ping())

        assert sender.data_to_send().hex(" ") == step.data.hex(" "), step


def test_there_is_a_conversation_of_each_role() -> None:
    assert [steps[0].body[1] for steps in conversations()] == list(limits.HELLO_ROLES)


def test_every_frame_type_is_named_with_its_number() -> None:
    missing = [kind.name for kind in FrameType if f"`{kind.name}` {int(kind)}" not in PAGE]

    assert not missing


def test_table_of_errors_is_complete_and_right() -> None:
    rows = re.findall(r"^\| `([A-Z_]+)` \| (rejected|unavailable|unknown) \|", PAGE, re.MULTILINE)

    assert dict(rows) == {code: kind.outcome.value for code, kind in BY_CODE.items()}


def test_table_of_limits_has_the_values_of_the_code() -> None:
    rows = re.findall(r"^\| `([A-Z_]+)` \| (\d+) \|", PAGE, re.MULTILINE)

    assert len(rows) > 10
    assert [(name, int(value)) for name, value in rows] == [(name, getattr(limits, name)) for name, _ in rows]


@pytest.mark.parametrize(("words", "heading"), [(State, "States"), (Cause, "Causes")])
def test_tables_of_numbers_have_the_words_of_the_code(words: type[State] | type[Cause], heading: str) -> None:
    section = cast(
        re.Match[str], re.search(rf"^### {heading}\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL)
    )[1]
    rows = re.findall(r"^\| (\d) \| ([a-z ]+?)(?: \||:)", section, re.MULTILINE)

    assert {int(number): word for number, word in rows} == {
        int(member): member.name.lower().replace("_", " ") for member in words
    }


def test_resend_table_matches_the_operation_table() -> None:
    rows = re.findall(r"^\| (?:do not )?resend.*", PAGE, re.MULTILINE)
    classes = (Idempotency.SAFE_WRITE, Idempotency.CHECKED_WRITE, Idempotency.UNSAFE_WRITE)

    assert [set(re.findall(r"`(\w+)`", row)) for row in rows] == [
        {kind.__name__ for kind, op in OPERATIONS.items() if op.idempotency is each} for each in classes
    ]
