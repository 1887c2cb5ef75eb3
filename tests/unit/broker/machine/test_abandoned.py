"""A limit counts everything that still runs."""

import random
from collections import Counter

import pytest

from tests.unit.broker.machine.scenario import Scenario, leased, open_command, spec, task_id
from tq.broker.engine.queries.activity import ended_activity
from tq.broker.machine import abandoned
from tq.broker.machine.commands import (
    CancelTask,
    ChangeCapacity,
    RaiseVersion,
    SetOverride,
    SettleTasks,
    SubmitTasks,
)
from tq.broker.machine.effects import DeliverTasks
from tq.messages import SettleItem
from tq.model.task import ABANDONED_MS_MAX, DEAD_LETTER, Cause, FlowSpec

ONE_AT_A_TIME = FlowSpec(concurrency=1)
LIMITS = {
    "task": ({"flow": ONE_AT_A_TIME}, ()),
    "key": ({"flow": FlowSpec(concurrency=1, concurrency_key="a")}, ()),
    "ordered": ({"flow": FlowSpec(concurrency=1, is_ordered=True)}, ()),
    "queue": ({}, (SetOverride("queue", "default", 1),)),
    "type": ({}, (SetOverride("type", "send", 1),)),
}


def running(limit="task", version=5):
    """Task 1 runs under the returned lease, and task 2 waits for it."""
    fields, overrides = LIMITS[limit]
    it = Scenario()
    it.apply(RaiseVersion(version), *overrides)
    it.submit(spec(1, max_retries=0, **fields), spec(2, **fields))
    assert leased(it.open(capacity=2)) == [1]
    return it, (task_id(1), it.token(1))


def abandon(it, lease, cause=Cause.TIMEOUT, session=b"w1"):
    return it.apply(SettleTasks(session, (SettleItem(*lease, int(cause)),), (lease,)))


def end(it, lease, session=b"w1"):
    return it.apply(SettleTasks(session, (SettleItem(*lease, int(Cause.LEASE_LOST)),)))


@pytest.mark.parametrize("limit", LIMITS)
def test_a_dead_letter_keeps_its_keys_until_its_handler_ends(limit):
    it, lease = running(limit)
    assert not leased(abandon(it, lease))
    assert it.state(1) == DEAD_LETTER
    it.node = it.node.restart()
    assert not leased(abandon(it, lease)), "a resend changes nothing"
    reopened = it.open(capacity=2, holds=(lease,))
    assert (reopened.replies[0].lost, leased(reopened)) == ((), [])
    assert "1 of 1 running; it may start when one finishes; that includes 1 abandoned" in it.wait_reason(2)
    assert leased(end(it, lease)) == [2]


def test_a_forced_cancel_frees_the_slot_but_not_the_keys():
    it, lease = running()
    it.apply(ChangeCapacity(b"w1", 1))
    it.submit(spec(3))
    it.cancel(1, force=True)
    assert leased(abandon(it, lease, Cause.CANCELLED)) == [3]
    assert not leased(it.settle(3))
    assert leased(end(it, lease)) == [2]


def test_the_keys_are_free_once_the_worker_has_ended():
    it, lease = running()
    abandon(it, lease, Cause.RELEASED)
    assert not leased(it.open("w2"))
    assert leased(it.close(cause=Cause.RELEASED)) == [1]


@pytest.mark.parametrize("delay_ms", [0, 2 * ABANDONED_MS_MAX])
def test_the_keys_are_free_after_the_bound(delay_ms):
    it, lease = running()
    it.submit(spec(3, delay_ms=delay_ms, queue="other"))
    abandon(it, lease)
    assert it.machine.next_due_ms() == it.now_ms + ABANDONED_MS_MAX
    assert not leased(it.wait(ABANDONED_MS_MAX - 1))
    assert leased(it.wait(1)) == [2]


def test_an_override_that_is_cleared_and_set_again_still_counts_it():
    it, lease = running("queue")
    abandon(it, lease)
    assert not leased(it.apply(SetOverride("queue", "default"), SetOverride("queue", "default", 1)))
    assert leased(end(it, lease)) == [2]


def test_a_session_keeps_the_keys_of_a_bounded_number(monkeypatch):
    monkeypatch.setattr(abandoned, "SESSION_ABANDONED_MAX", 0)
    assert leased(abandon(*running())) == [2]


def test_version_4_frees_the_keys_at_once():
    assert leased(abandon(*running(version=4))) == [2]


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(12))
def test_no_more_handlers_run_than_a_limit_allows(seed):
    """The workers' own record of their handlers is checked, and not the machine's counts."""
    rng, it = random.Random(seed), Scenario()
    it.apply(RaiseVersion(5), SetOverride("queue", "default", 3))
    handlers, given_up = {}, {}  # lease -> (session, key); lease -> when it was abandoned

    def note(outcome):
        for effect in outcome.effects:
            for task in effect.tasks if isinstance(effect, DeliverTasks) else ():
                handlers[task.task_id, task.lease.token] = effect.session_id, task.extras.flow.concurrency_key
        keys = Counter(
            key
            for lease, (_, key) in handlers.items()
            if it.now_ms < given_up.get(lease, it.now_ms) + ABANDONED_MS_MAX
        )
        assert keys.total() <= 3 and max(keys.values(), default=0) <= 2

    def register(name):
        holds = tuple(one for one, (owner, _) in handlers.items() if owner == name.encode())
        note(it.apply(open_command(name, 3, holds=tuple(one for one in holds if one not in given_up))))

    def stop(name):
        for lease in [one for one, (owner, _) in handlers.items() if owner == name.encode()]:
            del handlers[lease]
        note(it.close(name, rng.choice((Cause.RELEASED, Cause.LEASE_LOST))))

    for number in range(1, 150):
        event = rng.choice(
            ("submit", "abandon", "end") * 3 + ("register", "stop", "cancel", "wait", "fail over")
        )
        lease = rng.choice(list(handlers)) if handlers else None
        if event == "submit":
            flow = FlowSpec(concurrency=2, concurrency_key=rng.choice("aab"))
            note(it.apply(SubmitTasks((spec(number, flow=flow, max_retries=rng.randrange(2)),))))
        elif event == "stop":
            stop(rng.choice("vw"))
        elif event == "wait":
            note(it.wait(rng.choice((6_000, ABANDONED_MS_MAX // 2))))
        elif event == "fail over":
            it.node = it.node.restart()
        elif event == "register" or lease is None:
            register(rng.choice("vw"))
        elif event == "cancel":
            note(it.apply(CancelTask(lease[0], True)))
        elif event == "abandon":
            given_up.setdefault(lease, it.now_ms)
            note(abandon(it, lease, rng.choice((Cause.TIMEOUT, Cause.RELEASED)), handlers[lease][0]))
        else:
            session = handlers.pop(lease)[0]
            note(
                end(it, lease, session)
                if lease in given_up
                else it.settle_late(int.from_bytes(lease[0]), lease[1], session.decode())
            )
    assert given_up
    stop("v")
    stop("w")
    assert not any(key.running for key in it.machine.state.flow.keys.values())


def test_abandoning_a_lease_that_has_ended_takes_no_key():
    it, lease = running()
    it.submit(spec(3, flow=ONE_AT_A_TIME))
    assert leased(it.settle(1)) == [2]

    abandon(it, lease)

    assert leased(it.settle(2)) == [3]


def test_each_abandoned_attempt_of_a_key_frees_only_its_own_place():
    it = Scenario()
    it.apply(RaiseVersion(5))
    it.submit(*[spec(number, max_retries=0, flow=FlowSpec(concurrency=2)) for number in range(1, 5)])
    leases = [(task_id(number), it.token(number)) for number in leased(it.open(capacity=4))]

    assert [leased(abandon(it, lease)) for lease in leases] == [[], []]
    assert [leased(end(it, lease)) for lease in leases] == [[3], [4]]


def test_a_revoked_lease_can_end_after_its_cap_was_cleared():
    it, lease = running("queue")
    it.submit(spec(3))
    it.cancel(1, force=True)
    assert leased(it.apply(SetOverride("queue", "default"))) == [2]
    it.node = it.node.restart()

    assert leased(end(it, lease)) == [3]
    assert not it.machine.state.flow.keys


@pytest.mark.parametrize(("version", "activity"), [(7, ""), (8, "stopping")])
def test_a_cancelled_task_is_stopping_until_its_handler_ends(version, activity):
    it = Scenario()
    it.apply(RaiseVersion(version))
    it.submit(spec(1))
    it.open()
    lease = task_id(1), it.token(1)

    def shown():
        state = it.machine.state
        return ended_activity(state.workflows.stored, state.sessions, task_id(1), it.record(1))

    it.apply(CancelTask(task_id(1), True))
    assert shown() == "stopping"
    abandon(it, lease, Cause.CANCELLED)
    it.node = it.node.restart()
    assert shown() == activity
    end(it, lease)
    assert shown() == ""
