"""Leases and fencing tokens, across worker loss, reconnects and drains."""

import pytest

from tests.unit.broker.machine.scenario import (
    Scenario,
    leased,
    leased_to,
    open_command,
    revoked,
    spec,
    task_id,
)
from tq.broker.machine.commands import (
    CancelTask,
    ChangeCapacity,
    ClaimTasks,
    CloseSession,
    DrainSessions,
    ExtendLeases,
    RaiseVersion,
    SettleTasks,
    SubmitTasks,
)
from tq.broker.machine.effects import NotifyDrain, RevokeLease
from tq.broker.machine.machine import Machine
from tq.broker.tables import Table
from tq.errors import LeaseLost, WorkerNotFound
from tq.messages import SETTLED_LEASE_LOST, Done, Drained, Registered, Settled, SettleItem
from tq.model.ids import to_text
from tq.model.task import (
    CANCELLED,
    COMPLETED,
    IN_PROGRESS,
    PENDING,
    Cause,
    Counters,
)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


# ---------------------------------------------------------------- leases


def test_submit_that_meets_a_free_worker_is_leased_in_the_same_entry(scenario: Scenario) -> None:
    scenario.open()

    assert leased(scenario.apply(SubmitTasks((spec(1),)))) == [1]


def test_settle_leases_the_next_task_in_the_same_entry(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open()

    assert leased(scenario.settle(1)) == [2]


def test_token_of_a_lease_is_the_index_of_its_entry_and_grows(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))
    first = scenario.token(1)
    assert first == len(scenario.log)

    scenario.settle(1, cause=Cause.RELEASED)

    assert scenario.token(1) == len(scenario.log) > first


def test_worker_is_only_given_types_and_queues_it_serves(scenario: Scenario) -> None:
    scenario.submit(spec(1, task_type="other"), spec(2, queue="other"), spec(3))

    assert leased(scenario.open(capacity=9)) == [3]


def test_capacity_bounds_what_a_worker_holds(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 6)])

    assert leased(scenario.open(capacity=3)) == [1, 2, 3]
    assert leased(scenario.apply(ChangeCapacity(b"w1", 4))) == [4]
    assert leased(scenario.apply(ChangeCapacity(b"w1", 0))) == []
    assert leased(scenario.settle(1)) == []


def test_claim_grants_exactly_its_credit_beyond_capacity(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 6)])
    scenario.open(capacity=1)

    assert leased(scenario.apply(ClaimTasks(b"w1", 2))) == [2, 3]
    assert leased(scenario.settle(2)) == []
    assert leased(scenario.settle(1, 3)) == [4]


def test_claim_of_zero_takes_back_what_is_unspent(scenario: Scenario) -> None:
    scenario.open(capacity=0)
    scenario.apply(ClaimTasks(b"w1", 2))
    scenario.apply(ClaimTasks(b"w1", 0))

    assert leased(scenario.apply(SubmitTasks((spec(1),)))) == []


def test_commands_for_a_session_that_is_not_open_say_so(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    item = SettleItem(task_id(1), 1)

    outcome = scenario.apply(
        ChangeCapacity(b"w1", 1),
        ClaimTasks(b"w1", 1),
        CloseSession(b"w1", Cause.RELEASED),
        SettleTasks(b"w1", (item,)),
        ExtendLeases(b"w1", ((task_id(1), 1, 1),)),
    )

    assert isinstance(outcome.replies[0], LeaseLost) and isinstance(outcome.replies[1], LeaseLost)
    assert outcome.replies[2:] == [
        Done(),
        Settled(bytes([SETTLED_LEASE_LOST])),
        Settled(bytes([SETTLED_LEASE_LOST])),
    ]


def test_expired_task_is_not_leased_though_no_tick_has_come(scenario: Scenario) -> None:
    scenario.submit(spec(1, expires_at_ms=scenario.now_ms + 10), spec(2))
    scenario.now_ms += 10

    outcome = scenario.open()

    assert leased(outcome) == [2]
    assert [live.task_id for live in outcome.ended] == [task_id(1)]


# ---------------------------------------------------------------- workers coming and going


def test_tasks_of_a_lost_worker_go_back_in_order_and_are_counted_as_lost(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 6)])
    scenario.open(capacity=3)
    scenario.close(cause=Cause.LEASE_LOST)

    assert leased(scenario.open("w2", capacity=5)) == [1, 2, 3, 4, 5]
    assert scenario.task(1).counters == Counters(leases_lost=1)


def test_clean_shutdown_requeues_tasks_without_penalty(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open()

    scenario.close(cause=Cause.RELEASED)

    assert scenario.task(1).counters == Counters(releases=1)
    assert scenario.node.rows.tables[Table.SESSION] == {}


def test_worker_that_reconnects_keeps_its_leases(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open()
    token = scenario.token(1)

    outcome = scenario.open(holds=((task_id(1), token),))

    assert outcome.replies == [Registered((), 0)] and outcome.effects == []
    assert scenario.token(1) == token


def test_lease_that_never_arrived_is_delivered_again_with_its_token(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open(capacity=2)
    token = scenario.token(2)

    outcome = scenario.open(capacity=2, holds=((task_id(1), token),))

    assert leased(outcome) == [2]
    assert scenario.token(2) == token and scenario.task(2).attempts == 1


def test_lease_is_delivered_again_to_a_worker_that_lists_an_older_one_of_the_same_task(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1))
    scenario.open()
    older = (task_id(1), scenario.token(1))
    scenario.settle(1, cause=Cause.RELEASED)

    outcome = scenario.open(holds=(older,))

    assert outcome.replies == [Registered((older,), 0)]
    assert leased(outcome) == [1]


def test_lease_that_never_arrived_and_is_cancelled_in_the_same_entry_is_not_delivered(
    scenario: Scenario,
) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open(capacity=2)

    outcome = scenario.apply(open_command(capacity=2), CancelTask(task_id(1), True))
    assert leased(outcome) == [2]

    outcome = scenario.apply(open_command(capacity=2), CloseSession(b"w1", Cause.RELEASED))
    assert leased(outcome) == []


def test_registration_reports_lost_leases(scenario: Scenario) -> None:
    scenario.submit(spec(1))
    scenario.open()
    hold = (task_id(1), scenario.token(1))
    scenario.close()

    outcome = scenario.open(capacity=0, holds=(hold, (task_id(8), 3)))

    assert outcome.replies == [Registered((hold, (task_id(8), 3)), 0)]


def test_registering_again_frees_revoked_slots(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open()
    hold = (task_id(1), scenario.token(1))
    assert leased(scenario.cancel(1, force=True)) == []

    outcome = scenario.open(holds=(hold,))

    assert outcome.replies == [Registered((hold,), 0)]
    assert leased(outcome) == [2]


def test_session_may_come_back_to_serve_something_else(scenario: Scenario) -> None:
    scenario.submit(spec(1, queue="a"), spec(2, queue="b"))
    scenario.open(queues=("a",))
    scenario.close()
    scenario.open(queues=("b",))

    scenario.open(queues=("a",), capacity=2)

    assert scenario.state(1) == scenario.state(2) == IN_PROGRESS
    assert len(scenario.machine.state.groups) == 1


def test_cancelled_running_task_frees_its_slot_only_when_its_worker_settles(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open()
    token = scenario.token(1)

    outcome = scenario.cancel(1, force=True)

    assert scenario.state(1) == CANCELLED
    assert revoked(outcome) == [RevokeLease(b"w1", task_id(1), token, "cancelled")] and leased(outcome) == []
    assert leased(scenario.settle_late(1, token, cause=Cause.CANCELLED)) == [2]


def test_slot_stays_taken_when_the_cancelled_task_runs_again_on_the_same_worker(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open(capacity=2)
    scenario.settle(2)
    first = scenario.token(1)
    scenario.cancel(1, force=True)
    scenario.retry(1)
    scenario.submit(spec(3))
    assert (scenario.state(1), scenario.state(3)) == (IN_PROGRESS, PENDING)

    assert leased(scenario.settle_late(1, first)) == [3]


def test_taken_slots_outlive_a_restart_of_the_broker(scenario: Scenario) -> None:
    scenario.submit(spec(1), spec(2))
    scenario.open()
    token = scenario.token(1)
    scenario.cancel(1, force=True)
    scenario.node = scenario.node.restart()
    scenario.submit(spec(3))
    assert scenario.state(3) == PENDING

    assert leased_to(scenario.settle_late(1, token)) == {"w1": [2]}


# ---------------------------------------------------------------- draining


def dismissed(scenario: Scenario, worker: str) -> list[bytes]:
    outcome = scenario.apply(DrainSessions(worker))
    return [effect.session_id for effect in outcome.effects if isinstance(effect, NotifyDrain)]


def test_drained_worker_is_notified_and_gets_no_more_leases(scenario: Scenario) -> None:
    scenario.submit(*[spec(number) for number in range(1, 5)])
    scenario.open(capacity=1)

    assert dismissed(scenario, "w1") == [b"w1"]

    assert leased(scenario.settle(1)) == []
    assert leased(scenario.apply(ChangeCapacity(b"w1", 5))) == []
    assert leased(scenario.apply(ClaimTasks(b"w1", 2))) == []
    assert scenario.state(2) == PENDING


def test_drained_worker_keeps_what_it_runs_until_it_settles(scenario: Scenario) -> None:
    scenario.open()
    scenario.submit(spec(1))

    scenario.apply(DrainSessions("w1"))

    assert scenario.state(1) == IN_PROGRESS
    scenario.settle(1)
    assert scenario.state(1) == COMPLETED


def test_draining_is_for_every_session_of_the_worker_and_for_no_other(scenario: Scenario) -> None:
    first, second = open_command("s1"), open_command("s2")
    scenario.apply(first._replace(worker_id="twice"), second._replace(worker_id="twice"))
    scenario.open("s3")

    assert scenario.apply(DrainSessions("twice")).replies == [Drained((b"s1", b"s2"))]

    assert leased_to(scenario.apply(SubmitTasks((spec(1), spec(2))))) == {"s3": [1]}


def test_session_is_drained_by_its_own_id_too(scenario: Scenario) -> None:
    session_id = bytes(range(16))
    scenario.apply(open_command()._replace(session_id=session_id))

    assert dismissed(scenario, to_text(session_id)) == [session_id]


def test_draining_an_unknown_worker_fails(scenario: Scenario) -> None:
    scenario.open()

    (reply,) = scenario.apply(DrainSessions("w2")).replies

    assert isinstance(reply, WorkerNotFound)
    assert leased(scenario.apply(SubmitTasks((spec(1),)))) == [1]


def test_drain_survives_a_reconnect_but_not_a_new_session(scenario: Scenario) -> None:
    scenario.open()
    scenario.apply(DrainSessions("w1"))

    back = scenario.open()
    assert NotifyDrain(b"w1") in back.effects
    assert leased(scenario.apply(SubmitTasks((spec(1),)))) == []

    assert leased(scenario.apply(open_command("new")._replace(worker_id="w1"))) == [1]


def test_waiting_task_says_that_every_worker_for_it_is_draining(scenario: Scenario) -> None:
    scenario.open(capacity=3)
    scenario.apply(DrainSessions("w1"), SubmitTasks((spec(1),)))

    assert scenario.wait_reason(1) == "every worker that serves type 'send' is draining"
    scenario.open("w2", capacity=0)
    assert "are disconnected" in scenario.wait_reason(1)
    scenario.apply(RaiseVersion(8))
    scenario.apply(ChangeCapacity(b"w2", 0, is_draining=True))
    assert scenario.wait_reason(1).endswith("is draining")


def test_drain_survives_a_restart_and_older_session_rows_load(scenario: Scenario) -> None:
    scenario.open()
    scenario.apply(DrainSessions("w1"))
    scenario.node = scenario.node.restart()
    assert leased(scenario.apply(SubmitTasks((spec(1),)))) == []

    session = scenario.machine.state.sessions[b"w1"]
    older = Machine(scenario.node.rows)
    older.restore(Table.SESSION, b"w1", session.record()[:10])

    assert not older.state.sessions[b"w1"].is_draining
