"""What happens when the code changes while a task waits."""

import re
from dataclasses import dataclass, field, make_dataclass
from functools import partial
from typing import NamedTuple

import pydantic
import pytest

from tq import App, current


@pytest.fixture
def deploy(tq_app):
    """Runs `old` up to a wait, and returns the handle with `new` in its place and the wait over."""

    def run(old, new, *, old_types=(), new_types=(), replay="strict"):
        def release(code, types):
            app = App("nowhere.invalid:1", replay=replay)
            for cls in types:
                app.register_type(cls)

            @app.task(name="order")
            def order():
                return code(current()), current().wait_for_signal("go")

            tq_app.serve(app)
            return order

        handle = release(old, old_types).send()
        tq_app.drain()
        handle.signal("go")
        release(new, new_types)
        tq_app.drain()
        return handle, release

    return run


def as_dataclass(name):
    return make_dataclass("Money", [(name, int, field(default=0))])


def as_model(name):
    return pydantic.create_model("Money", **{name: (int, 0)})


def as_tuple(name):
    cls = NamedTuple("Money", [(name, int)])  # noqa: UP014
    cls.__new__.__defaults__ = (0,)
    return cls


@pytest.mark.parametrize("define", [as_dataclass, as_model, as_tuple])
def test_a_renamed_field_parks_the_task(deploy, define):
    old, new = define("cents"), define("amount")

    handle, _ = deploy(
        lambda ctx: ctx.step("price", lambda: old(cents=500)).cents,
        lambda ctx: ctx.step("price", lambda: pytest.fail("it ran again")).amount,
        old_types=[old],
        new_types=[new],
    )

    reason = handle.info().state_reason
    assert all(each in reason for each in ("parked:", "step 'price'", "Money", "'cents'", "'amount'"))


@dataclass
class Derived:
    cents: int

    def __post_init__(self):
        self.euros = self.cents / 100


def test_an_attribute_that_a_hook_sets_is_not_reported(deploy, warnings):
    handle, _ = deploy(*[lambda ctx: ctx.step("price", Derived, 50).euros] * 2)

    assert (handle.result(), warnings()) == ([0.5, None], [])


def test_a_renamed_step_is_reported(deploy, effects, warnings):
    deploy(
        lambda ctx: ctx.step("charge", effects, 1),
        lambda ctx: ctx.step("charge card", effects, 2),
        replay="lenient",
    )

    before, after = warnings()
    assert "starts step 'charge card', which is new, before it reaches the saved step 'charge'" in before
    assert "started step 'charge card' and never reached the saved step 'charge'" in after


def test_a_step_finds_what_was_saved_under_its_earlier_name(deploy, effects, warnings):
    def charge(ctx, name):
        return [ctx.step(name, lambda n: ctx.step("inner", effects, n), n) for n in (1, 2)]

    def new(ctx):
        ctx.renamed("charge", to="charge card")
        return charge(ctx, "charge card")

    handle, _ = deploy(lambda ctx: charge(ctx, "charge"), new)

    assert handle.result()[0] == effects == [1, 2]
    assert warnings() == []


def send_receipt():
    pass


def send_welcome():
    pass


def test_a_step_that_another_function_saved_is_reported(deploy, warnings):
    deploy(
        lambda ctx: ctx.step("mail", send_receipt),
        lambda ctx: [ctx.step("mail", send_welcome), ctx.step("mail", send_receipt)],
        replay="lenient",
    )

    (warning,) = warnings()
    assert "step 'mail' was saved by send_receipt, so send_welcome is not called" in warning


def moved():
    def send_receipt():
        pass

    return send_receipt


@pytest.mark.parametrize("function", [partial(send_receipt), moved(), lambda: send_receipt()])  # noqa: PLW0108
def test_ordinary_changes_are_not_reported(deploy, warnings, function):
    deploy(lambda ctx: ctx.step("mail", send_receipt), lambda ctx: ctx.step("mail", function))

    assert warnings() == []


def test_a_worker_without_a_saved_class_leaves_the_task_to_a_newer_one(tq_app, deploy, effects):
    classes = [as_dataclass("cents")]  # a variable of its own would make it known to the step

    def price(ctx):
        try:
            return ctx.step("price", lambda: classes[0](5)).cents
        except Exception:  # noqa: BLE001
            return ctx.step("fallback", effects, 0)

    handle, release = deploy(price, price, old_types=classes)
    assert re.match("parked: .*unknown class", handle.info().state_reason)
    release(price, classes)

    assert (tq_app.finish(handle), effects) == ([5, None], [])


def test_an_argument_of_an_unknown_class_is_retried(tq_app, app):
    money, older = as_dataclass("cents"), App("nowhere.invalid:1")
    app.register_type(money)
    handle = app.task(name="pay")(lambda price: price.cents).send(money(5))
    older.task(name="pay")(lambda price: price.cents)
    tq_app.serve(older)
    tq_app.drain()

    assert (handle.status(), "unknown class" in handle.info().error) == ("failed", True)
