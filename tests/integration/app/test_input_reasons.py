"""A reason for parking names what differs, and its remedy can be pasted. `tq_app` finds such slips."""

import re
from contextvars import copy_context
from dataclasses import dataclass, field
from itertools import count
from uuid import UUID, uuid4

import pytest

from tq import App, current
from tq.messages import Delivery
from tq.testing.replay_checks import history_of
from tq.worker.replay_check.dry_run import check_history_sync
from tq.worker.replay_check.report import Report


@dataclass
class Order:
    customer: str = "ada lovelace"
    id: UUID = field(default_factory=uuid4)


def mail(to, subject="Hi"):
    return to


def post(address, subject="Hi"):
    return address


ship = App("nowhere.invalid:1").task(name="ship")(mail)


def declaration_in(reason):
    return re.search(r"ctx\.renamed\(.*?\)", reason)[0]


def order_code(make, later, declaration="None"):
    def code(ctx):
        eval(declaration)  # noqa: S307
        value = make()
        ctx.step("create", lambda order: None, value)
        ctx.wait_for_signal("go")
        later(ctx, value)

    return code


@pytest.mark.parametrize(
    ("make", "later"),
    [
        (uuid4, lambda ctx, value: ctx.step("ship", str, value)),
        (lambda: uuid4().hex[:6], lambda ctx, value: ctx.step("ship", lambda: len(value))),
        (Order, lambda ctx, value: ctx.step("ship", len, f"order-{value.id}")),
        (lambda: {"id": uuid4()}, lambda ctx, value: ctx.send("ship", ship.s(value["id"]))),
        (uuid4, lambda ctx, value: ctx.call("ship", ship.s(value))),
    ],
    ids=["step", "closure", "text", "send", "call"],
)
def test_a_declared_step_does_not_let_another_id_ship(deploys, make, later):
    deploys.start(order_code(make, later))
    deploys.wake()
    deploys.serve(order_code(make, later, declaration_in(deploys.cause)))

    assert re.search(
        r"'ship' would get in .* that step 'create' was not saved for \(its 'order'", deploys.cause
    )


def test_an_unrelated_deploy_does_not_let_another_id_ship(deploys):
    def version():
        return order_code(Order, lambda ctx, order: ctx.step("ship", id, order))

    deploys.start(version())
    deploys.serve(version())
    deploys.wake()

    assert "step 'ship' would get" in deploys.cause


def test_a_declared_step_may_differ_in_a_value_that_nothing_uses(deploys):
    def later(ctx, order):
        ctx.step("thank", mail, order.customer)

    handle = deploys.start(order_code(Order, later))
    deploys.wake()
    deploys.serve(order_code(Order, later, declaration_in(deploys.cause)))

    assert handle.status() == "completed"


def test_the_repair_for_the_time_resumes_old_tasks_and_fits_new_ones(deploys):
    clock = count(10**9).__next__

    def version(reading, declaration):
        def code(ctx):
            now = eval(reading, {"ctx": ctx, "NAME": "now", "FUNCTION": clock})  # noqa: S307
            eval(declaration)  # noqa: S307
            ctx.step("stamp", mail, now)
            ctx.wait_for_signal("go")

        return code

    old = deploys.start(version("FUNCTION()", "None"))
    deploys.wake()
    assert "('to' differs)" in deploys.cause
    new = deploys.start(version(deploys.cause.split("`")[1], declaration_in(deploys.cause)))
    deploys.wake()

    assert (old.status(), new.status()) == ("completed", "completed")


@pytest.mark.parametrize(
    "new",
    [
        lambda ctx, task: [ctx.step("mail", mail, to="ada"), ctx.send("send", task.s(to="ada"))],
        lambda ctx, task: [ctx.step("mail", mail, "ada", "Hi"), ctx.send("send", task.s("ada", "Hi"))],
        lambda ctx, task: [ctx.step("mail", post, "ada"), ctx.send("send", task.s("ada"))],
    ],
    ids=["keyword", "default", "function"],
)
def test_a_deploy_may_pass_the_same_arguments_differently(deploys, new):
    task = deploys.children.task(name="mail")(mail)

    def waiting(code):
        return lambda ctx: [code(), ctx.wait_for_signal("go"), ctx.wait_for_signal("go")][-1]

    handle = deploys.start(
        waiting(lambda: [current().step("mail", mail, "ada"), current().send("send", task.s("ada"))])
    )
    deploys.serve(waiting(lambda: new(current(), task)))
    deploys.wake()
    deploys.wake()

    assert handle.status() == "completed"


def test_a_corrected_subject_is_named_and_can_be_declared(deploys):
    def version(subject, declaration="None"):
        def code(ctx):
            eval(declaration)  # noqa: S307
            for _ in range(2):
                ctx.step("mail", mail, "ada", subject)
                ctx.wait_for_signal("go")

        return code

    handle = deploys.start(version("Helo there"))
    deploys.serve(version("Hello there"))
    deploys.wake()
    assert (
        "('subject' differs), so it would get the result of other work; the code has changed" in deploys.cause
    )
    deploys.serve(version("Hello there", declaration_in(deploys.cause)))
    deploys.wake()

    assert handle.status() == "completed"


@pytest.mark.parametrize("name", ["mail", "mail {}"])
def test_a_loop_in_another_order_is_told_to_sort(deploys, name):
    orders = iter(["ab", "ba"])

    def code(ctx):
        for user in next(orders):
            ctx.step(name.format(user), mail, user)
            ctx.wait_for_signal("go")

    deploys.start(code)
    deploys.wake()

    assert "sorted(...)" in deploys.cause


def test_a_check_lists_every_difference_with_lines_that_fit_all_tasks(tq_app, app):
    def register(name, subject, last, declare=lambda ctx, name: None, adds=False):
        def bill(user):
            ctx = current()
            declare(ctx, f"greet {user}")
            ctx.step(f"greet {user}", mail, user, subject)
            ctx.step("charge", mail, user, subject)
            if adds:
                ctx.step("audit", len, user)
            ctx.step(last, post, user)
            ctx.wait_for_signal("go")

        return app.task(name=name)(bill)

    def check(task):
        report = Report()
        for user, handle in handles.items():
            delivery = Delivery(
                UUID(handle.id).bytes, 0, "bill", task.s(user)._payload, 1, 60_000, "default", 0, 0, 0
            )
            history = history_of(delivery, tq_app.client)
            remarks = []
            copy_context().run(check_history_sync, app, task.definition, history, remarks.append)
            report.add(delivery, remarks[0].mismatches)
        return "\n".join(report.lines())

    old = register("bill", "Helo", "ship")
    handles = {user: old.send(user) for user in ("ada", "bob")}
    tq_app.drain()

    text = check(register("new", "Hello", "deliver", adds=True))
    assert "2 of 2 would be parked" in text and "step 'audit', which is new" in text
    lines = [
        declaration_in(line) for line in text.splitlines() if " before it;" in f"{line};" or "where `" in line
    ]
    assert lines == [
        "ctx.renamed(name, to=name)",
        "ctx.renamed('charge', to='charge')",
        "ctx.renamed('ship', to='deliver')",
    ]
    pasted = register(
        "pasted", "Hello", "deliver", lambda ctx, name: exec("\n".join(lines), {"ctx": ctx, "name": name})
    )  # noqa: S102
    assert "fits all 2 tasks" in check(pasted)


# The replay of a completed task


@pytest.mark.parametrize("is_async", [False, True])
def test_a_slip_fails_the_test_of_a_task_without_a_wait(deploys, is_async):
    async def code(ctx):
        await ctx.astep("create", mail, uuid4())

    with pytest.raises(AssertionError, match=r"a replay would park it: step 'create' .*\('to' differs\)"):
        deploys.start(code if is_async else lambda ctx: ctx.step("create", mail, uuid4()))


def test_that_replay_calls_no_step_send_or_stub_again(tq_app, deploys, effects):
    child = deploys.children.task(name="child")(lambda text: None)
    tq_app.stub(child, lambda text: current().step("stub", len, effects(text)))

    def code(ctx):
        ctx.step("step", effects, "step")
        ctx.call("call", child.s("call"))
        handle = ctx.send("send", child.s("send"))
        handle.status()
        ctx.step("last", int)
        child.send("plain")

    tq_app.finish(deploys.start(code))

    assert (effects.count("step"), [each.args[0] for each in tq_app.tasks(child)]) == (
        1,
        ["call", "send", "plain"],
    )
    assert sorted(effects) == ["call", "plain", "send", "step"]
