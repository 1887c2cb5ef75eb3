"""Signatures, chains and groups, against the in-memory broker."""

import itertools
from dataclasses import dataclass
from datetime import date
from functools import reduce
from operator import or_
from uuid import uuid4

import pytest

from tq import App, BadRequest, Concurrency, TaskFailed, chain, group
from tq.model import limits

app = App("nowhere.invalid:1")
broken = set()


@dataclass
class Stamp:
    day: date


@app.task
def add(a, b=0):
    return a + b


@app.task
def constant():
    return 7


@app.task
def total(numbers):
    return sum(numbers)


@app.task(max_retries=0)
def fragile(value):
    if value in broken:
        raise ValueError(f"{value} is broken")
    return value


@app.task
def alert(task_id, channel="mail"):
    return channel


@app.task
async def stamp(day: int) -> Stamp:
    return Stamp(date(2030, 1, day))


@app.task
def latest(stamps: list[Stamp]) -> Stamp:
    return max(stamps, key=lambda each: each.day)


@app.task(concurrency=Concurrency(1, key="{tenant}"))
def sync(tenant, account):
    return [tenant, account]


@app.task(concurrency=Concurrency(1, key="{tenant}"))
def load(rows, tenant):
    return [rows, tenant]


@app.task(unique="{order}")
def receipt(order):
    return order


@app.handler("upper")
def upper(payload):
    return payload.upper() + b"!"


@pytest.fixture(autouse=True)
def repaired():
    broken.clear()


@pytest.mark.parametrize(
    ("flow", "result"),
    [
        (add.s(1, 2), 3),
        (add.s(1) | add.s(2) | add.s(b=3), 6),
        (chain(add.s(n) for n in (1, 2, 3)), 6),
        (add.s(1) | add.si(5) | constant.si(), 7),
        (group(add.s(n, n) for n in range(4)), [0, 2, 4, 6]),
        (group(add.s(1)), [1]),
        (group([]) | total.s(), 0),
        (add.s(10) | group(add.s(1), add.s(2) | add.s(3), group(add.s(), constant.si())), [11, 15, [10, 7]]),
        (group(stamp.s(1), stamp.s(3)) | latest.s(), Stamp(date(2030, 1, 3))),
        (group(stamp.s(1), add.s(1)), [Stamp(date(2030, 1, 1)), 1]),
        (upper.s(b"a") | upper.s(), b"A!!"),
        (upper.s(b"a") | add.s(b"b"), b"A!b"),
        (add.s(1) | load.s("acme"), [1, "acme"]),
        (add.s(1) | add.options(delay="1d").s(1), 2),
        (reduce(or_, [add.s(1)] * 40), 40),
    ],
    ids=repr,
)
def test_results_are_passed_along(tq_app, flow, result):
    assert tq_app.finish(flow.send()) == result


def test_an_empty_group_gives_an_empty_list(tq_app):
    assert group().send().result(timeout=30) == []


def test_each_send_creates_new_tasks_from_the_arguments_as_they_were(tq_app):
    numbers = [1]
    once = total.si(numbers)
    flow = group(once, once)
    numbers.append(2)
    first, second = flow.send(), flow.send()

    assert len(tq_app.drain()) == 4
    assert first != second
    assert first.result() == second.result() == [1, 1]
    assert len(tq_app.tasks()) == 4


def test_a_workflow_with_an_id_is_sent_once(tq_app):
    task_id = uuid4()
    flow = (group(add.s(1), add.s(2)) | total.s()).options(task_id=task_id, result_ttl="1h")

    assert flow.send().id == flow.send().id == str(task_id)
    assert len(tq_app.drain()) == 3
    assert app.handle(task_id).info().result_ttl == 3600


def test_expiry_counts_from_the_send(tq_app):
    flow = chain(add.options(expires="1m").s(1))
    tq_app.advance("1h")

    assert tq_app.finish(flow.send()) == 1


def test_a_group_larger_than_one_request_is_joined_once(tq_app):
    count = limits.WORKFLOW_PART_NODES_MAX + 1
    handle = (group(group() for _ in range(count)) | add.s([])).send()

    assert [sent.result for sent in tq_app.drain()] == [[[]] * count]
    assert handle.progress() == (1, 1)


@pytest.mark.parametrize("build", [lambda: fragile.s(2), lambda: constant.s() | fragile.si(2)])
def test_on_error_works_as_a_statement(tq_app, build):
    broken.add(2)
    flow = build()
    flow.on_error(alert.s())
    flow.send()

    tq_app.drain()
    assert [sent.result for sent in tq_app.tasks(alert)] == ["mail"]


def test_a_failed_workflow_alerts_and_resumes_from_the_failed_member(tq_app):
    broken.add(2)
    flow = group(fragile.s(n) for n in range(3)) | total.s()
    handle = flow.on_error(alert.s()).on_error(alert.s(channel="pager")).send()

    with pytest.raises(TaskFailed, match="2 is broken") as caught:
        tq_app.finish(handle)
    assert caught.value.error.startswith("ValueError: 2 is broken")
    (failed,) = tq_app.tasks(fragile, status="dead_letter")
    assert {(sent.args[0], sent.result) for sent in tq_app.tasks(alert)} == {
        (failed.task_id, "mail"),
        (failed.task_id, "pager"),
    }
    assert (handle.progress().done, handle.progress().total) == (2, 4)

    broken.clear()
    app.handle(handle.id).retry()

    assert [sent.args for sent in tq_app.drain()] == [(2,), ([0, 1, 2],)]
    assert handle.result() == 3


async def test_async_code_sends_cancels_and_retries(tq_app):
    handle = await (add.s(1) | add.options(delay="1h").s(1)).asend()
    await tq_app.adrain()
    await handle.acancel()
    assert (await handle.astatus(), await handle.aprogress()) == ("cancelled", (1, 2))
    await handle.aretry()
    results = await tq_app.afinish(handle), await tq_app.afinish(await add.s(5).asend())
    await tq_app.aclose()

    assert results == (2, 5)


def test_keys_are_evaluated_around_the_passed_result():
    assert (add.s(1) | load.s("acme")).to_node().members[1].task.flow.concurrency_key == "acme"


def test_a_lone_signature_can_be_unique(tq_app):
    assert receipt.s(1).send() == receipt.send(1) != receipt.s(2).send()


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: add.s(1) | constant.s(), r"too many positional arguments.*\.si\(\.\.\.\) ignores it"),
        (lambda: add.s(1) | add.s(a=1), "multiple values for argument 'a'"),
        (lambda: add.s() | add.s(), "missing a required argument: 'a'; no task before it"),
        (lambda: group(add.s(1), total.s()), "no task before it"),
        (lambda: total.s(), "no task before it"),
        (lambda: add.s(1, 2, 3), "too many positional arguments$"),
        (lambda: add.s(1) | total.si(), "missing a required argument: 'numbers'$"),
        (lambda: add.s(1) | sync.s(5), "the key '{tenant}' uses 'tenant', which is the previous"),
        (lambda: add.s(1) | receipt.si(1), "cannot be unique"),
        (lambda: add.s(1) | upper.s(b"x"), "too many positional arguments"),
        (lambda: add.s(1).on_error(constant.s()), "too many positional arguments"),
        (lambda: add.s(1).on_error(group()), "on_error needs one call"),
        (lambda: add.s(1) | add, r"member 2 of the chain is <task .*add>; it must be .* f\.s"),
        (lambda: add.s(object()), "cannot serialize argument 1"),
        (lambda: add.options(priority=999).s(1), "priority"),
        (chain, "at least one member"),
        (lambda: group(itertools.repeat(add.s(1))), "more than 50,000 members"),
        (lambda: reduce(lambda flow, _: group(flow), range(33), add.s(1)), "nested more than 32"),
    ],
)
def test_an_invalid_workflow_is_refused_before_anything_runs(tq_app, build, message):
    with pytest.raises(BadRequest, match=message):
        build().send()
    assert tq_app.tasks() == []


def test_a_schedule_refuses_a_signature_that_needs_an_input(tq_app):
    with pytest.raises(BadRequest, match="missing a required argument"):
        app.schedules.set("sum", total.s(), every="1h")
