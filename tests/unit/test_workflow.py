"""Translating workflow trees into requests, and passing results without decoding them."""

from itertools import count

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq.errors import BadRequest, PayloadTooLarge
from tq.messages import WorkflowNode
from tq.messages.workflows import AS_ARGUMENT, AS_PAYLOAD, CHAIN, GROUP, NO_INPUT, TASK, ErrorHandler
from tq.model import limits
from tq.model.task import FlowSpec, TaskSpec
from tq.workflows import tree as workflow
from tq.workflows.tree import Call, Composite, check_node, plan
from tq.workflows.values import is_call_payload, with_input

ID = b"i" * 16


def call(name="f", input_mode=AS_ARGUMENT, is_raw=False, task_id=b"", **fields):
    return Call(TaskSpec(task_id, name, **fields), input_mode, is_raw)


def chain(*members, **fields):
    return Composite(CHAIN, members, **fields)


def group(*members):
    return Composite(GROUP, members)


def planned(root):
    numbers = count(1)
    return plan(root, lambda: next(numbers).to_bytes(16))


def by_type(root):
    return {node.task.task_type: node for part in planned(root) for node in part.nodes}


def nested(depth):
    return chain(nested(depth - 1)) if depth else call()


def test_only_tasks_with_a_predecessor_take_an_input():
    nodes = by_type(chain(group(call("a"), chain(call("b"), call("c"))), group(call("d"))))
    assert [name for name in "abcd" if nodes[name].input_mode] == ["c", "d"]


def test_a_result_is_used_only_if_something_reads_it():
    ignoring = chain(call("c", NO_INPUT), call("d"))
    nodes = by_type(chain(group(call("a")), group(ignoring), call("e"), call("f", NO_INPUT)))
    assert [name for name in "acdef" if nodes[name].is_result_used] == ["c", "d", "f"]


def test_a_chain_has_the_raw_result_of_its_last_task_and_a_group_never():
    raw = call(is_raw=True)
    assert by_type(chain(call(), raw))["tq.chain"].is_raw
    assert not by_type(chain(raw, group(raw)))["tq.chain"].is_raw


@pytest.mark.parametrize(
    ("member", "sizes"),
    [
        (call(), [1000, 1000, 501]),
        (call(payload=bytes(workflow.PART_BYTES_MAX // 900)), [901, 900, 700]),
        (call(metadata={"k": "v" * (workflow.PART_BYTES_MAX // 900 - 1)}), [901, 900, 700]),
        (call(dependencies=(ID,) * 12), [834, 833, 833, 1]),
    ],
)
def test_parts_are_bounded_in_nodes_bytes_and_dependencies(member, sizes):
    parts = planned(group(*[member] * 2500))
    assert [len(part.nodes) for part in parts] == sizes
    assert [part.offset for part in parts] == [sum(sizes[:at]) for at in range(len(sizes))]
    assert {(part.workflow_id, part.total) for part in parts} == {(parts[0].nodes[0].task.task_id, 2501)}


@pytest.mark.parametrize(
    ("root", "text"),
    [
        (chain(), "at least one member"),
        (nested(limits.WORKFLOW_DEPTH_MAX + 1), "nested more than 32"),
        (group(*[call()] * (limits.GROUP_MEMBERS_MAX + 1)), "more than 50,000 members"),
        (group(call(task_id=ID), call(task_id=ID)), "used twice"),
        (chain(call(dependencies=(ID,)), call(task_id=ID)), "cycle"),
        (chain(call(unique_key="k")), "unique or debounced"),
        (chain(call(flow=FlowSpec(debounce_ms=1))), "unique or debounced"),
        (chain(call(), call(payload=b"{}")), "must be msgpack"),
        (chain(call(), call(input_mode=AS_PAYLOAD, payload=b"x")), "cannot have another"),
        (chain(call(), on_error=call(payload=b"{}")), "must be msgpack"),
        (chain(call(), on_error=call(dependencies=(ID,))), "cannot have dependencies"),
    ],
)
def test_an_invalid_workflow_is_refused(root, text):
    with pytest.raises(BadRequest, match=text):
        planned(root)


def test_an_oversized_workflow_is_refused(monkeypatch):
    monkeypatch.setattr(limits, "WORKFLOW_NODES_MAX", 3)
    with pytest.raises(BadRequest, match="more than 3 tasks"):
        planned(group(call(), call(), call()))
    with pytest.raises(PayloadTooLarge, match="the limit is 10,485,696"):
        planned(chain(call(), call(payload=msgpack.packb([[bytes(limits.INPUT_PAYLOAD_BYTES_MAX)], {}]))))


@pytest.mark.parametrize(
    "node",
    [
        WorkflowNode(TaskSpec(ID, "f"), TASK, on_error=ErrorHandler(TaskSpec(ID, "g"))),
        WorkflowNode(TaskSpec(ID, "f", b"payload"), GROUP),
        WorkflowNode(TaskSpec(ID, "f", delay_ms=1), CHAIN),
    ],
)
def test_options_that_do_not_apply_to_a_role_are_refused(node):
    assert isinstance(check_node(node), BadRequest)


@given(st.sampled_from([0, 1, 14, 15, 16, 65_535, 65_536]), st.binary(max_size=300), st.booleans())
def test_an_input_becomes_the_first_argument(arguments, value, is_raw):
    payload = msgpack.packb([[0] * arguments, {"key": 1}])
    delivered = with_input(payload, AS_ARGUMENT, value if is_raw else msgpack.packb(value), is_raw=is_raw)
    assert msgpack.unpackb(delivered) == [[value] + [0] * arguments, {"key": 1}]


@pytest.mark.parametrize(
    "payload", [b"\x92", b"\x93\x90\x80", b"\x92\x80\x80", b"\x92\xdd\xff\xff\xff\xff\x80"]
)
def test_other_payloads_cannot_take_an_argument(payload):
    assert not is_call_payload(payload)
