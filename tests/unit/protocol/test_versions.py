"""A request or field that is newer than the broker is rejected by name before it is sent."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import pytest

from tests.unit.protocol.cases import CASES, A
from tests.unit.protocol.pairs import Pair
from tq.bounds import Since
from tq.errors import Unsupported
from tq.messages import (
    AwaitStep,
    GetHealth,
    Health,
    SaveStep,
    StepRef,
    Submit,
    SubmitWorkflow,
    UpdateTask,
    WorkflowNode,
)
from tq.protocol.connection import Connection, Role
from tq.protocol.encoder import Encoder
from tq.protocol.events import Failed, RequestReceived, Welcomed
from tq.protocol.operations import OPERATIONS
from tq.protocol.versions import check_supported
from tq.task import TaskSpec


class Policy(NamedTuple):
    burst: Annotated[int, Since(3)] = 1


class Row(NamedTuple):
    policy: Policy | None = None
    tenant: Annotated[str, Since(2)] = ""


class Batch(NamedTuple):
    rows: tuple[Row, ...]


@pytest.fixture
def old() -> Pair:
    """A current client connected to a version 1 broker."""
    return connected(broker_version=1)


def test_new_request_is_not_sent_to_an_old_broker(old: Pair) -> None:
    with pytest.raises(Unsupported, match="UpdateTask requires protocol version 2.*supports version 1"):
        old.peer.send_request(UpdateTask(A, 200))

    assert (old.peer.data_to_send(), old.peer.awaited_request_ids, old.peer.is_open) == (b"", [], True)


def test_broker_that_ignores_the_namespace_is_not_used() -> None:
    peer = Connection(Role.PEER)
    peer.start_hello("client", namespace="billing")

    (event,) = peer.receive(Encoder().welcome(Welcomed(2, "node1")))

    assert isinstance(event, Failed) and isinstance(event.error, Unsupported)
    assert "did not select the namespace 'billing'" in str(event.error)
    assert not peer.is_open


def test_old_requests_are_sent_to_an_old_broker(old: Pair) -> None:
    requests = [case.value for case in CASES if case.is_request and OPERATIONS[type(case.value)].since == 1]
    requests = [each for each in requests if not getattr(each, "from_step", "")]
    requests = [each for each in requests if getattr(each, "compensate", True)]
    requests = [each for each in requests if not getattr(each, "parked", False)]

    sent = [RequestReceived(old.peer.send_request(request), request) for request in requests]

    assert sent and old.to_broker() == sent


@pytest.mark.parametrize(
    ("row", "path", "since"), [(Row(tenant="a"), "tenant", 2), (Row(Policy(0)), "policy.burst", 3)]
)
def test_new_field_is_rejected_only_when_set(
    monkeypatch: pytest.MonkeyPatch, row: Row, path: str, since: int
) -> None:
    monkeypatch.setitem(OPERATIONS, Batch, OPERATIONS[Submit])
    defaults = (Row(), Row(Policy()))

    check_supported(Batch(defaults), 1)
    check_supported(Batch((*defaults, row)), since)
    with pytest.raises(Unsupported, match=rf"Batch.rows\[2\].{path} requires protocol version {since}"):
        check_supported(Batch((*defaults, row)), since - 1)


@pytest.mark.parametrize(
    ("version", "is_ready", "expected"),
    [(1, True, True), (2, True, True), (2, False, False), (3, True, False)],
)
def test_a_full_broker_takes_tasks_for_a_client_before_version_3(version, is_ready, expected) -> None:
    pair = connected(peer_version=version)
    request_id = pair.peer.send_request(GetHealth())
    pair.to_broker()

    full = Health("healthy", True, "node1", 0, 1, "strict", takes_tasks=False, is_ready=is_ready)
    pair.broker.send_reply(request_id, full)

    (received,) = pair.to_peer()
    assert received.reply == full._replace(takes_tasks=expected)


def connected(*, broker_version=4, peer_version=4) -> Pair:
    pair = Pair(Connection(Role.BROKER, version=broker_version), Connection(Role.PEER, version=peer_version))
    pair.peer.start_hello("client")
    pair.to_broker()
    pair.broker.accept_hello("node1")
    pair.to_peer()
    return pair


@pytest.mark.parametrize(("version", "depth"), [(2, -1), (3, 0)])
def test_the_steps_of_a_worker_before_version_3_are_marked_as_no_progress(version, depth) -> None:
    pair, ref = connected(peer_version=version), StepRef(A, 7, "s")
    workflow = SubmitWorkflow(A, (WorkflowNode(TaskSpec(A, "t")),), 0, 1)
    for request in (SaveStep(ref), AwaitStep(ref, 1), workflow._replace(caller=ref), workflow):
        pair.peer.send_request(request)

    saved, awaited, called, submitted = (event.request for event in pair.to_broker())

    assert {saved.step, awaited.step, called.caller} == {ref._replace(depth=depth)}
    assert submitted == workflow


def test_a_broker_of_version_3_is_sent_positions_but_no_select() -> None:
    pair, wait = connected(broker_version=3), AwaitStep(StepRef(A, 7, "s", 1, 2, b"note"), 3, position=1)

    assert pair.peer.send_request(wait)
    with pytest.raises(Unsupported, match="signals requires protocol version 4"):
        pair.peer.send_request(wait._replace(signals=("a",)))
