"""A call can wait for a task outside its run, and a failure keeps its exception."""

from itertools import pairwise

import msgpack
import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, command_of, group, parts
from tq.broker.engine.queries.runs import find_run_id
from tq.broker.machine.commands import DeleteTasks, RetryTask, WaitForStep
from tq.broker.machine.workflows import passes, rows
from tq.broker.machine.workflows.awaited_tasks import COPIED_BYTES_MAX
from tq.broker.tables import KV_TABLE
from tq.errors import BadRequest, TaskNotFound
from tq.messages.workflows import CALL, DONE, FAILED, WAITING
from tq.model.task import BLOCKED, CANCELLED, IN_PROGRESS, Cause
from tq.workflows.results import Reference
from tq.workflows.tree import awaiting

COPY = 50


@pytest.fixture
def broker(monkeypatch):
    """Tasks 1 and 2 are running. What a test patches still holds for the replay."""
    broker = Workflows()
    broker.submit(spec(1), spec(2))
    yield broker
    assert broker.replay().machine.digest() == broker.node.restart().machine.digest()


def await_result(broker, number=2, waiter=1):
    return broker.reply(command_of(awaiting(task_id(COPY), task_id(number), typed(broker, waiter), -1)))


def typed(broker, number=1):
    return broker.ref(number, "child")._replace(takes_exception=True)


def ask(broker, takes_exception=True):
    return broker.reply(WaitForStep(typed(broker)._replace(takes_exception=takes_exception), CALL))


def fail(broker, number, cause=Cause.FATAL):
    broker.settle(number, cause=cause, error="Declined", exception=b"saved")


@pytest.mark.parametrize("result", [b"", b"\x07"])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_task_gets_the_result_of_another_and_keeps_it(broker, has_ended, result):
    if has_ended:
        broker.settle(2, result=result)
    await_result(broker)
    broker.suspend(1)
    if not has_ended:
        assert f"which waits for task {'0' * 8}" in broker.machine.wait_reason(broker.task(1))
        assert broker.machine.wait_reason(broker.task(COPY)).endswith("02 to complete")
        broker.node = broker.node.restart()
        broker.settle(2, result=result)
    broker.apply(DeleteTasks((task_id(2),)))

    assert (ask(broker).state, ask(broker).value) == (DONE, result)


@pytest.mark.parametrize("has_ended", [False, True])
def test_it_gets_the_others_exception_and_a_retry_follows_the_others(broker, has_ended):
    if has_ended:
        fail(broker, 2)
    await_result(broker)
    if not has_ended:
        fail(broker, 2)
    assert (ask(broker).state, ask(broker).value) == (FAILED, b"saved")
    broker.fail(1)

    broker.apply(RetryTask(task_id(2), -1), RetryTask(task_id(1), -1))
    assert (ask(broker).state, ask(broker).value) == (WAITING, None)
    broker.finish(2, 7)

    assert ask(broker).value == b"\x07"


def apply_retention(broker, *numbers):
    broker.apply(DeleteTasks(tuple(map(task_id, numbers)), spares_dependencies=True))


@pytest.mark.parametrize("caller", [None, 2, 1], ids=["workflow", "other task", "own child"])
def test_retention_keeps_a_member_with_a_large_result_as_long_as_its_waiter(broker, monkeypatch, caller):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    broker.send(chain(3, group(4, call(5)), call(6)), caller and broker.ref(caller, "pages"))
    broker.finish(5, "a page")
    await_result(broker, 4)
    broker.finish(6)
    broker.finish(2)
    broker.node = broker.node.restart()

    apply_retention(broker, 2, 3)
    assert broker.result(5) == "a page"

    broker.finish(1)
    apply_retention(broker, 1)
    apply_retention(broker, 2, 3)
    assert broker.is_empty()


@pytest.mark.parametrize("ending", ["continue_as_new", "finish"])
@pytest.mark.parametrize("caller", [2, 7], ids=["its caller", "a caller further up"])
@pytest.mark.parametrize("awaited", [3, 4], ids=["child", "member"])
def test_a_large_result_outlives_its_callers_for_a_waiter(broker, monkeypatch, awaited, caller, ending):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    if caller == 7:
        broker.send(call(7), broker.ref(2, "book"))
    broker.send(chain(3, group(4, call(5))), broker.ref(caller, "pages"))
    broker.finish(5, "a page")
    await_result(broker, awaited)
    if caller == 7:
        broker.finish(7)

    getattr(broker, ending)(2)
    if ending == "continue_as_new":
        broker.finish(2)
    broker.node = broker.node.restart()
    apply_retention(broker, 2)
    apply_retention(broker, 3)
    assert broker.result(5) == "a page"

    broker.finish(1)
    apply_retention(broker, 1)
    apply_retention(broker, 3)
    assert broker.is_empty()


@pytest.mark.parametrize("rest", ["is running", "has failed"])
@pytest.mark.parametrize("ending", ["continue_as_new", "restart"])
def test_so_does_one_in_a_chain_that_has_not_completed(broker, monkeypatch, ending, rest):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    broker.send(chain(3, group(4, call(5)), call(6)), broker.ref(2, "pages"))
    broker.finish(5, "a page")
    await_result(broker, 4)
    if rest == "has failed":
        broker.fail(6)

    if ending == "restart":
        broker.fail(2)
    getattr(broker, ending)(2)
    broker.free_revoked_slots()
    broker.finish(2)
    apply_retention(broker, 2, 3)
    assert (broker.result(5), broker.running()) == ("a page", [1])

    broker.finish(1)
    apply_retention(broker, 1)
    apply_retention(broker, 3)
    assert broker.is_empty()


@pytest.mark.parametrize("levels", [1, 6])
def test_a_kept_workflow_is_a_run_of_its_own(broker, monkeypatch, levels):
    def run_of(number):
        return find_run_id(broker.machine.state.workflows.stored, broker.record(number).member)

    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    monkeypatch.setattr(rows, "ANCESTORS_MAX", 4)
    callers = [2, *range(100, 100 + levels)]
    for caller, child in pairwise(callers):
        broker.send(call(child), broker.ref(caller, "deeper"))
    broker.send(chain(3, group(4, call(5))), broker.ref(callers[-1], "pages"))
    broker.finish(5, "a page")
    await_result(broker, 4)
    assert run_of(5) == task_id(2)

    broker.continue_as_new(callers[-1])

    assert (run_of(5), run_of(3)) == (task_id(3), None)


@pytest.mark.parametrize("is_called", [False, True])
def test_a_waiter_inside_the_workflow_of_a_large_result_does_not_keep_it(broker, monkeypatch, is_called):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    broker.send(chain(3, group(4, call(5)), call(6)), broker.ref(2, "pages") if is_called else None)
    broker.finish(5, "a page")
    broker.send(call(7), broker.ref(6, "summary"))
    await_result(broker, 4, waiter=7)
    for number in (7, 6, 2, 1):
        broker.finish(number)

    apply_retention(broker, 1, 2, 3)

    assert broker.is_empty()


def test_a_retry_after_the_other_was_purged_fails_with_that_reason(broker):
    await_result(broker)
    broker.cancel(1, force=True)
    broker.free_revoked_slots()
    assert (broker.state(COPY), broker.state(2)) == (CANCELLED, IN_PROGRESS)
    broker.finish(2)
    broker.apply(DeleteTasks((task_id(2),)), RetryTask(task_id(1), -1))
    ask(broker)
    assert "was purged" in ask(broker).error


def test_an_unknown_task_and_a_wait_that_could_last_for_ever_are_refused(broker):
    broker.send(call(3), broker.ref(1, "other"))
    broker.submit(spec(4, dependencies=(1,)))

    assert isinstance(await_result(broker, 9, 3), TaskNotFound)
    for number, waiter in ((1, 1), (1, 3), (4, 3)):
        assert isinstance(await_result(broker, number, waiter), BadRequest)


@pytest.mark.parametrize("child", [call(3), call(3, dependencies=(2,)), group(4, call(3))])
def test_a_child_starts_after_the_task_that_it_awaits(broker, child):
    (part,) = parts(child, typed(broker))
    broker.reply(part._replace(awaited_id=task_id(2)))
    assert broker.state(3) == BLOCKED
    broker.finish(2)
    assert broker.state(3) == IN_PROGRESS


@pytest.mark.parametrize(("version", "is_accepted"), [(7, False), (8, True)])
def test_a_child_may_depend_on_a_task_that_is_newer_than_its_caller(version, is_accepted):
    broker = Workflows(version=version)
    broker.submit(spec(1), spec(2), spec(3, dependencies=(1,)))

    reply = broker.send(chain(4, call(5, dependencies=(2,))), broker.ref(1, "a"))

    assert isinstance(reply, BadRequest) != is_accepted
    assert isinstance(broker.send(call(6, dependencies=(3,)), broker.ref(1, "b")), BadRequest)


@pytest.mark.parametrize("first_takes_it", [False, True])
def test_every_run_gets_a_failure_as_the_one_that_went_on_from_it(broker, first_takes_it):
    broker.send(chain(3, group(4, call(5))), typed(broker))
    fail(broker, 5)
    ask(broker, not first_takes_it)
    told = ask(broker, first_takes_it).value
    broker.save(1, "handler")

    assert (
        told == ask(broker, True).value == ask(broker, False).value == (b"saved" if first_takes_it else None)
    )


def test_a_tolerated_member_gives_its_exception(broker):
    broker.send(group(3, call(4), tolerates_failures=True))
    fail(broker, 4)
    assert broker.result(3)[0][1]["exception"] == b"saved"


@pytest.mark.parametrize(("version", "is_hidden"), [(8, False), (9, True)])
def test_a_groups_result_has_no_secrets_of_an_exception(version, is_hidden):
    public = {"classes": [], "text": "", "record": {}}
    whole = {"secrets": {"url": "secret"}} | public
    broker = Workflows(version=version)
    broker.send(group(3, call(4), tolerates_failures=True))

    broker.settle(4, cause=Cause.FATAL, error="Declined", exception=msgpack.packb(whole))

    assert msgpack.unpackb(broker.result(3)[0][1]["exception"]) == (public if is_hidden else whole)


def test_only_a_dead_letter_keeps_its_exception_until_a_retry_or_a_purge():
    broker = Workflows()
    broker.submit(spec(1, max_retries=1), spec(2))

    def stored():
        return list(broker.node.rows.tables[KV_TABLE].values()).count(b"saved")

    fail(broker, 1, Cause.ERROR)
    assert stored() == 0
    fail(broker, 2)
    assert stored() == 1
    broker.apply(RetryTask(task_id(2), -1))
    assert stored() == 0
    fail(broker, 2)
    broker.apply(DeleteTasks((task_id(2),)))
    assert stored() == 0


@pytest.mark.parametrize(
    ("version", "is_member", "is_shared"), [(9, False, True), (9, True, False), (8, False, False)]
)
def test_a_large_result_is_shared_and_its_task_kept_for_the_waiter(version, is_member, is_shared):
    broker, result = Workflows(version=version), bytes(COPIED_BYTES_MAX + 1)
    broker.submit(spec(1))
    broker.send(group(10, call(2))) if is_member else broker.submit(spec(2))
    broker.settle(2, result=result)

    await_result(broker)

    assert ask(broker).value == (Reference(task_id(COPY), len(result)).pack() if is_shared else result)
    broker.settle(1)
    broker.node = broker.node.restart()
    assert (task_id(2) in broker.machine.state.referenced) == is_shared
    broker.apply(DeleteTasks((task_id(1),)))
    assert not broker.machine.state.referenced
