"""The handler of the member after a failed group, and the expiry of handlers."""

import pytest

from tests.unit.broker.machine.harness import START_MS
from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call, chain, group
from tq.model.ids import to_text
from tq.model.task import EXPIRED, IN_PROGRESS

RELEASE, ALERT = 50, 51


def guarded(number, member, handler=RELEASE, **fields):
    return chain(number, member, on_error=call(handler, **fields))


RESIZES, UPLOAD = group(10, call(1), call(2)), guarded(20, call(3))


def sent(it):
    return [number for number in it.running() if number > 3]


@pytest.mark.parametrize(
    ("flow", "handlers"),
    [
        (chain(30, RESIZES, UPLOAD), [RELEASE]),
        (chain(30, RESIZES, UPLOAD, on_error=call(ALERT)), [RELEASE, ALERT]),
        (chain(30, RESIZES, guarded(21, UPLOAD, ALERT)), [RELEASE, ALERT]),
        (chain(30, chain(11, RESIZES), chain(21, UPLOAD, call(4))), [RELEASE]),
        (chain(30, RESIZES, group(21, UPLOAD, on_error=call(ALERT))), [ALERT]),
        (chain(30, RESIZES, call(4), UPLOAD), []),
        (chain(30, chain(11, RESIZES, call(4)), UPLOAD), []),
        (chain(30, RESIZES), []),
    ],
)
def test_a_failed_group_sends_the_handler_of_the_member_directly_after_it(flow, handlers):
    it = Workflows()
    it.send(flow)
    it.fail(1)
    assert sent(it) == [], "a member still runs"

    it.finish(2)

    assert sent(it) == handlers
    assert [it.arguments(each) for each in handlers] == [[to_text(task_id(1))]] * len(handlers)


def test_the_handler_is_sent_once_for_each_failure():
    it = Workflows()
    it.send(chain(30, group(10, call(1)), UPLOAD))
    for _ in range(2):
        it.fail(1)
        it.retry(30)
    it.finish(1)
    it.fail(3)

    assert len(sent(it)) == 3


@pytest.mark.parametrize(
    ("version", "first", "end"),
    [
        (8, call(1), lambda it: it.fail(1)),
        (8, group(10, call(1), tolerates_failures=True), lambda it: it.fail(1)),
        (8, group(10, call(1)), lambda it: it.cancel(10)),
        (8, group(10, call(1)), lambda it: it.cancel(30)),
        (8, group(10, call(1)), lambda it: (it.cancel(20), it.fail(1))),
        (7, group(10, call(1)), lambda it: it.fail(1)),
    ],
)
def test_other_endings_do_not_send_it(version, first, end):
    it = Workflows(version=version)
    it.send(chain(30, first, UPLOAD))
    end(it)

    assert sent(it) == []


@pytest.mark.parametrize(("version", "state"), [(7, EXPIRED), (8, IN_PROGRESS)])
def test_the_expiry_of_a_handler_counts_from_when_it_is_sent(version, state):
    it = Workflows(version=version)
    it.send(guarded(20, call(1), expires_at_ms=START_MS + 2_000))
    it.wait(3_000)
    it.fail(1)

    assert it.state(RELEASE) == state
    assert version < 8 or it.task(RELEASE).extras.expires_at_ms == START_MS + 5_000


def test_so_does_that_of_a_compensation_s_handler():
    it = Workflows()
    it.submit(spec(1))
    it.compensate(1, "refund", guarded(20, call(2), expires_at_ms=START_MS + 2_000))
    it.wait(3_000)
    it.fail(1)
    it.wait(3_000)
    it.fail(2)

    assert it.task(RELEASE).extras.expires_at_ms == START_MS + 8_000
