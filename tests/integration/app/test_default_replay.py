"""With no options, a durable task does what its code says, or is parked with the cause and the remedy."""

import asyncio
import traceback
from dataclasses import field, make_dataclass
from itertools import count

import pytest

from tq import App, Encryption, RetryLater, TaskFailed, current
from tq.app.steps.saved import digests
from tq.model.limits import PARK_REASON_CHARS_MAX
from tq.testing import inline


@pytest.fixture
def mail(deploys, effects):
    return deploys.children.task(name="mail")(lambda text: effects(text))


def test_a_replay_that_returns_early_is_parked(deploys, effects):
    def order(ctx):
        if "charge" in effects:
            return
        ctx.step("charge", effects, "charge")
        ctx.wait_for_signal("go")

    deploys.start(order)
    deploys.wake()

    assert "returns without reaching the saved step 'charge'" in deploys.cause
    assert "read it in a step" in deploys.cause


# Arguments


@pytest.mark.parametrize("name", ["create", "a/b"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_other_arguments_park_a_task_until_it_has_the_line_in_its_reason(deploys, effects, name, is_nested):
    ids = count()

    def version(declaration):
        def create(ctx):
            eval(declaration)  # noqa: S307
            ctx.step(name, effects, next(ids))
            ctx.wait_for_signal("go")

        return (lambda ctx: ctx.step("outer", create, ctx)) if is_nested else create

    handle = deploys.start(version("None"))
    deploys.wake()
    deploys.serve(version(deploys.cause.partition("write ")[2].partition(" before it")[0]))

    assert (handle.status(), effects) == ("completed", [0])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([*range(500)], [*range(600)]),
        ([*range(500)], [*range(1, 501)]),
        ([{"id": n} for n in range(500)], [{"id": n} for n in range(1, 501)]),
        ({str(n): n for n in range(500)}, {str(n): n for n in range(600)}),
        (range(100), range(200)),
    ],
    ids=["size", "items", "rows", "dict", "range"],
)
@pytest.mark.parametrize("is_send", [False, True])
def test_a_long_batch_is_compared_too(deploys, first, second, is_send):
    size = deploys.children.task(name="size")(lambda rows: len(rows))
    if is_send and type(first) is range:
        first, second = list(first), list(second)
    batches = [first, first, second]

    def load(ctx):
        rows = batches.pop(0)
        ctx.send("batch 0", size.s(rows)) if is_send else ctx.step("batch 0", len, rows)
        while True:
            ctx.wait_for_signal("go")

    deploys.start(load)
    deploys.wake()
    assert not deploys.cause
    deploys.wake()
    assert "'batch 0' was saved for other arguments" in deploys.cause


@pytest.mark.parametrize("keys", [None, Encryption({"k": bytes(32)})])
def test_a_digest_without_samples_is_compared_on_the_rest(keys):
    def digest(name, rows):
        return digests.of_arguments((name, [*range(rows)]), {}, keys)

    saved = digests.without_samples(digest("a", 500))

    assert [digests.differ(saved, digest(*each)) for each in (("a", 600), ("b", 500))] == [False, True]
    assert digests.differ(digest("a", 500), digest("a", 600))


@pytest.mark.parametrize("describe", [str, repr, lambda _: traceback.format_exc()])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_step_in_a_handler_may_pass_the_errors_text(tq_app, deploys, effects, describe, is_repeated):
    def sync():
        if (tries := effects.count(effects("sync"))) < 3:
            raise ConnectionError(f"failure {tries}")

    def code(ctx):
        if is_repeated:
            ctx.step("log", len, "begun")
        try:
            ctx.step("sync", sync)
        except ConnectionError as error:
            ctx.step("log", len, describe(error))
            raise RetryLater from error

    tq_app.finish(deploys.start(code))

    assert effects == ["sync"] * 3


def test_a_step_may_pass_the_fencing_token(deploys):
    handle = deploys.start(
        lambda ctx: [ctx.step("write", len, {"fence": ctx.token}), ctx.wait_for_signal("go")]
    )
    deploys.wake()

    assert handle.result() == [1, None]


def test_a_number_that_only_equals_the_token_is_compared(deploys):
    deploys.start(
        lambda ctx: [ctx.step("write", abs, ctx._running.delivery.token), ctx.wait_for_signal("go")]
    )
    deploys.wake()

    assert "other arguments" in deploys.cause


def test_a_reason_keeps_its_remedy_beside_a_long_name(deploys):
    ids = count()
    deploys.start(lambda ctx: [ctx.step("n" * 200, abs, next(ids)), ctx.wait_for_signal("go")])
    deploys.wake()

    assert "ctx.renamed('NAME', to='NAME') before it" in deploys.cause[: PARK_REASON_CHARS_MAX + 10]


# Plain sends


def test_the_line_in_the_reason_resumes_a_task_without_a_second_mail(deploys, mail, effects):
    def new(ctx):
        if ctx.patched("once"):
            ctx.send("welcome", mail.s("welcome"))
        ctx.wait_for_signal("go")

    handle = deploys.start(lambda ctx: [mail.send("welcome"), ctx.wait_for_signal("go")])
    deploys.wake()
    assert "if ctx.patched(NAME): ctx.send(" in deploys.cause
    deploys.serve(new)

    assert (handle.status(), effects) == ("completed", ["welcome"])


async def in_branch(ctx, mail):
    await asyncio.gather(mail.asend("welcome"), ctx.await_signal("go"))


def in_step_that_waits(ctx, mail):
    ctx.step("outer", lambda: [mail.send("welcome").id, ctx.wait_for_signal("go")])


def swallowing(ctx, mail):
    try:
        mail.send("welcome")
    except Exception:  # noqa: BLE001
        pytest.fail("the code took parking for an error")
    ctx.wait_for_signal("go")


@pytest.mark.parametrize("code", [in_branch, in_step_that_waits, swallowing])
def test_a_send_before_a_wait_is_made_once(deploys, mail, effects, code):
    async def not_blocking(ctx):
        await code(ctx, mail)

    deploys.start(not_blocking if code is in_branch else lambda ctx: code(ctx, mail))
    deploys.wake()

    assert ("sends mail before the saved signal" in deploys.cause, effects) == (True, ["welcome"])


def test_a_send_in_a_finally_block_parks_at_the_first_wait(deploys, mail, effects):
    def version(send):
        def code(ctx):
            try:
                ctx.wait_for_signal("go")
            finally:
                send(ctx)

        return code

    handle = deploys.start(version(lambda ctx: mail.send("done")))
    assert ("while a wait ends the run" in deploys.cause, effects) == (True, [])
    deploys.serve(version(lambda ctx: ctx.send("done", mail.s("done"))))
    deploys.wake()

    assert (handle.status(), effects) == ("completed", ["done"])


def test_a_send_in_a_finally_block_waits_for_the_run_after_a_drain(deploys, mail, effects):
    def code(ctx):
        ctx._running.is_draining = not effects
        effects("run")
        try:
            ctx.step("work", int)
        finally:
            mail.send("done")

    handle = deploys.start(code)

    assert (handle.status(), effects) == ("completed", ["run", "run", "done"])


@pytest.mark.parametrize("key", [None, "k"])
def test_an_ask_needs_a_key_before_a_wait(deploys, effects, key):
    @deploys.children.task(name="counter", unique="counter")
    def counter():
        while message := current().receive("next", ["add"]):
            message.reply(effects("add"))

    deploys.start(lambda ctx: [counter.s().ask("add", key=key, start=True), ctx.wait_for_signal("go")])
    deploys.wake()

    assert ("asks another task" in deploys.cause, effects) == (key is None, ["add"])


@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_may_send_in_every_run(tq_app, app, mail, effects, is_async):
    def audit(call, ctx):
        mail.send("before")
        result = call()
        mail.send("after")
        return result

    async def aaudit(call, ctx):
        await mail.asend("before")
        result = await call()
        await mail.asend("after")
        return result

    async def pause():
        await current().asleep("pause", 1)

    app.middleware(aaudit if is_async else audit)
    tq_app.finish(app.task(name="pause")(pause if is_async else lambda: current().sleep("pause", 1)).send())

    assert effects == ["before", "after"] * 2


def test_middleware_does_not_hide_the_handlers_send(tq_app, app, mail):
    app.middleware(lambda call, ctx: call())
    task = app.task(name="order")(lambda: [mail.send("welcome"), current().sleep("pause", 1)])

    with pytest.raises(TaskFailed, match="sends mail"):
        tq_app.finish(task.send())


def test_a_retry_repeats_a_send_that_no_saved_step_follows(tq_app, deploys, mail, effects):
    tq_app.finish(deploys.start(lambda ctx: [mail.send("hi").id, ctx.step("work", effects.failing, "work")]))

    assert effects.count("hi") == 2


def test_lenient_repeats_a_send_with_a_warning(deploys, mail, effects, warnings):
    deploys.options = {"replay": "lenient"}
    deploys.start(lambda ctx: [mail.send("welcome").id, ctx.wait_for_signal("go")])
    deploys.wake()

    assert (effects, len(warnings("send_repeated"))) == (["welcome"] * 2, 1)


# Patches


def test_a_patch_with_two_answers_parks_before_the_second_charge(deploys, effects):
    def twice(ctx):
        if not ctx.patched("late"):
            ctx.step("charge", effects, "charge")
        ctx.wait_for_signal("go")
        if ctx.patched("late"):
            ctx.step("charge", effects, "charge")

    def once(ctx):
        if not (is_late := ctx.patched("late")):
            ctx.step("charge", effects, "charge")
        ctx.wait_for_signal("go")
        if is_late:
            ctx.step("charge", effects, "charge")

    handle = deploys.start(lambda ctx: [ctx.step("charge", effects, "charge"), ctx.wait_for_signal("go")])
    deploys.serve(twice)
    deploys.wake()
    assert "ask once and keep the answer" in deploys.cause
    deploys.serve(once)

    assert (handle.status(), effects) == ("completed", ["charge"])


def test_a_patch_at_two_lines_may_change_between_the_turns_of_a_loop(deploys):
    def version(is_new):
        def code(ctx):
            answers = []
            for _ in range(2):
                answers.append(is_new and ctx.patched("both"))
                answers.append(is_new and ctx.patched("both"))
                ctx.wait_for_signal("go")
            return answers

        return code

    handle = deploys.start(version(False))
    deploys.serve(version(True))
    deploys.wake()
    deploys.wake()

    assert handle.result() == [False, False, True, True]


# Classes


@pytest.fixture
def approvals(tq_app):
    """Deploys a task that sleeps twice, and then reads an `Approval` with these fields."""

    def deploy(*fields, is_declared=False):
        app, cls = App("nowhere.invalid:1"), make_dataclass("Approval", fields)
        app.register_type(cls)

        @app.task(name="review")
        def review():
            ctx = current()
            ctx.sleep("first", "1h")
            ctx.sleep("second", "1h")
            if is_declared:
                ctx.renamed("ok", to="ok")
            return ctx.wait_for_signal("ok", type=cls).by

        tq_app.serve(app)
        tq_app.drain()
        return review, cls

    return deploy


@pytest.mark.parametrize("is_json", [False, True])
def test_an_unread_signal_outlasts_a_deploy_that_cannot_read_it(tq_app, approvals, is_json):
    review, cls = approvals("by")
    handle = review.send()
    tq_app.drain()
    handle.signal("ok", {"by": "ann"} if is_json else cls("ann"))
    approvals("by", "reason")

    for _ in range(2):
        with pytest.raises(TaskFailed, match="cannot read the signal 'ok', which arrived before a deploy"):
            tq_app.finish(handle)
    approvals("by", ("reason", str, field(default="")))

    assert tq_app.finish(handle) == "ann"


def test_so_does_the_signal_of_a_task_that_has_not_begun(tq_app, approvals):
    review, cls = approvals("by")
    handle = review.options(delay="1h").send()
    handle.signal("ok", cls("ann"))
    approvals("by", "reason")
    tq_app.advance("1h")

    with pytest.raises(TaskFailed, match="arrived before a deploy"):
        tq_app.finish(handle)


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_bad_signal_is_skipped_if_it_follows_the_deploy_or_that_is_declared(tq_app, approvals, is_declared):
    handle = approvals("by")[0].send()
    tq_app.drain()
    approvals("by", "reason", is_declared=is_declared)
    tq_app.advance(0 if is_declared else 1)
    handle.signal("ok", {"by": "ann"})
    handle.signal("ok", {"by": "bob", "reason": "fine"})

    assert tq_app.finish(handle) == "bob"


def test_a_queued_value_with_a_renamed_field_is_refused(tq_app, effects):
    def deploy(name):
        app, cls = App("nowhere.invalid:1"), make_dataclass("Pay", [(name, int, field(default=0))])
        app.register_type(cls)
        tq_app.serve(app)
        return app.task(name="pay")(lambda pay: effects(pay)), cls

    pay, cls = deploy("amount")
    handle = pay.send(cls(500))
    deploy("cents")

    with pytest.raises(TaskFailed, match="has the field 'amount', which Pay does not, and lacks 'cents'"):
        tq_app.finish(handle)
    assert effects == []


# A test that waits for a parked task


@pytest.fixture
def parked(deploys):
    ids = count()
    handle = deploys.start(lambda ctx: [ctx.step("create", abs, next(ids)), ctx.wait_for_signal("go")])
    handle.signal("go")
    return handle


WAITS = {"result": (), "ask": ("status",), "read": ("stage", 5), "stream": ()}


@pytest.mark.parametrize("method", WAITS)
def test_a_wait_fails_with_the_reason(parked, method):
    with pytest.raises(TaskFailed, match="order is parked: step 'create' was saved for other arguments"):
        list(getattr(parked, method)(*WAITS[method]))


@pytest.mark.parametrize("method", WAITS)
async def test_an_async_wait_fails_with_the_reason(tq_app, parked, method, monkeypatch):
    monkeypatch.setattr(inline, "TIMEOUT_FIRST_S", 0)
    waiting = getattr(parked, f"a{method}")(*WAITS[method])

    with pytest.raises(TaskFailed, match="order is parked: step 'create'"):
        await (anext(waiting) if method == "stream" else waiting)
    await tq_app.aclose()
