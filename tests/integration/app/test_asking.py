"""`ask`, `ctx.receive` and starting or signalling. `test_conversations.py` covers races and faults."""

import asyncio
from dataclasses import dataclass

import pytest

from tq import (
    App,
    BadRequest,
    Encryption,
    Fatal,
    InvalidStatus,
    NoReply,
    Offload,
    PayloadTooLarge,
    Rejected,
    TaskFailed,
    current,
)
from tq.messages import ListSteps
from tq.model.ids import from_text


@dataclass
class Item:
    name: str
    count: int


def serving(app, handle, signals=("say",), **options):
    """Return a task that gives each message to `handle`, and closes after an hour."""

    @app.task(**{"name": "session", "unique": "{user}", **options})
    def session(user):
        while message := current().receive("next", signals, "1h", close=True):
            handle(message)
        current().sleep("closing", "10m")

    return session.s("ann")


def echo(message):
    message.reply(message.value)


def test_values_and_replies_are_converted_to_their_types(tq_app, app):
    session = serving(app, lambda message: message.reply([message.value]), {"say": Item})

    assert session.ask("say", Item("tea", 1), type=list[Item], start=True) == [Item("tea", 1)]
    assert session.ask("say", {"name": "tea", "count": 2}, type=list[Item], start=True) == [Item("tea", 2)]
    with pytest.raises(Rejected, match=r"does not fit the type Item.*count") as refusal:
        session.ask("say", {"name": "tea"}, start=True)
    assert refusal.value.reason == str(refusal.value)


@pytest.mark.parametrize("value", [b"", b"\xc1", b"\x92\x01"])
def test_bytes_that_are_no_such_value_are_rejected_and_the_task_goes_on(tq_app, app, value):
    session = serving(app, echo, {"say": str})

    assert tq_app.client.answers.ask(session.send().id, "say", value).reason
    assert session.ask("say", "tea", start=True) == "tea"


async def test_the_async_forms(tq_app, app):
    @app.task(unique="{user}")
    async def session(user):
        while message := await current().areceive("next", ["say"]):
            await (message.areply(message.id) if message.value else message.areject("empty"))

    handle = await session.s("ann").asignal("say", 1, start=True)
    first, second, again = await asyncio.gather(
        *(session.s("ann").aask("say", 1, key=key, start=True) for key in "aba")
    )

    assert first == again != second
    with pytest.raises(Rejected, match="empty"):
        await handle.aask("say")
    await tq_app.aclose()


def test_the_message_outlives_a_timeout_and_the_error_names_its_key(tq_app, app, effects):
    def slowly(message):
        current().sleep("think", "1m")
        message.reply(current().step("work", effects, message.value))

    handle = serving(app, slowly).send()
    with pytest.raises(TimeoutError, match=r"is scheduled.*think.*ask again with key=") as timeout:
        handle.ask("say", "tea", timeout=0)
    tq_app.advance("1m")

    assert handle.ask("say", "coffee", key=str(timeout.value).split("key='")[1][:36]) == "tea"
    assert effects == ["tea"]


def test_a_closed_task_refuses_until_it_has_ended_and_then_another_starts(tq_app, app):
    session = serving(app, echo)
    first = session.signal("say", "lost?", start=True)
    tq_app.drain()
    tq_app.advance("1h")
    tq_app.drain()

    with pytest.raises(InvalidStatus, match="has closed"):
        first.signal("say")
    with pytest.raises(InvalidStatus, match="no other task could start within 0.05 s"):
        session.ask("say", timeout=0.05, start=True)
    tq_app.finish(first)
    assert session.signal("say", start=True) != first


def test_unique_ttl_is_named_at_once(tq_app, app):
    session = serving(app, echo, unique_ttl="1d")
    tq_app.finish(session.send())

    with pytest.raises(InvalidStatus, match="unique_ttl"):
        session.signal("say", timeout=None, start=True)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda session: session.ask("say", key="", start=True), "key: must be a string of 1 to 200"),
        (lambda session: session.ask("say", key=17, start=True), "key: must be a string"),
        (lambda session: session.ask("", 1, start=True), "name"),
        (lambda session: session.ask("say", type="int", start=True), "must be a class"),
        (lambda session: session.signal("say", object(), start=True), "the signal's value"),
        (lambda session: session.ask("say", timeout="soon", start=True), "timeout"),
    ],
)
def test_a_bad_call_starts_no_task(tq_app, app, call, error):
    with pytest.raises(BadRequest, match=error):
        call(serving(app, echo))
    assert not tq_app.client.list_tasks().total


def test_starting_or_signalling_needs_a_unique_key(tq_app, app):
    with pytest.raises(BadRequest, match="has no unique key"):
        serving(app, echo, unique=None).signal("say")


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (lambda message: current().step("s", message.reply), "step 's' calls message.reply"),
        (lambda message: current().step("s", message.reject, "no"), "calls message.reject"),
        (lambda _: current().step("s", current().receive, "r", ["say"]), "calls ctx.receive"),
        (lambda _: current().receive("r", "say"), "signals must be a list"),
        (lambda _: current().receive("r", {"say": "str"}), "must be a class"),
        (lambda message: message.reply(object()), "the reply to 'say'"),
    ],
)
def test_a_mistake_fails_the_task_with_its_cause(tq_app, app, code, error):
    handle = serving(app, code).send()

    with pytest.raises(NoReply, match="dead_letter"):
        handle.ask("say")
    assert error in handle.info().state_reason


def test_a_task_can_reject_what_it_cannot_reply(tq_app, app):
    def reply_with_size(message):
        try:
            message.reply(bytes(message.value))
        except PayloadTooLarge:
            message.reject("too large")

    session = serving(app, reply_with_size, replay="strict")
    with pytest.raises(Rejected, match="too large"):
        session.ask("say", 11 * 1024 * 1024, start=True)
    assert session.ask("say", 1, start=True) == b"\0"


def test_answers_are_encrypted_and_offloaded(tq_app, tmp_path):
    app = App(encryption=Encryption(keys={"k": b"k" * 32}), offload=Offload(tmp_path.as_uri(), above="1KiB"))
    session = serving(app, lambda message: echo(message) if message.value else message.reject("secret"))
    large = "secret" * 400_000

    assert (session.ask("say", "secret", start=True), session.ask("say", large, start=True)) == (
        "secret",
        large,
    )
    with pytest.raises(Rejected, match=r"^secret$"):
        session.ask("say", start=True)
    assert "secret" not in repr(tq_app.client.call(ListSteps(from_text(session.send().id))))


def test_a_plain_signal_needs_no_answer_and_saves_none(tq_app, app):
    handle = serving(app, echo).signal("say", 1, start=True)
    tq_app.drain()

    assert [step.name for step in tq_app.client.list_steps(handle.id)] == ["next", "next"]


def test_a_second_answer_is_ignored_with_one_warning(tq_app, app, warnings):
    session = serving(app, lambda message: (echo(message), message.reject("late")), replay="strict")

    assert (session.ask("say", 1, start=True), session.signal("say", 2, start=True).ask("say", 3)) == (1, 3)
    assert len(warnings("answer_ignored")) == 2


def test_a_task_asks_another_inside_a_step(tq_app, app):
    session = serving(app, lambda message: echo(message) if message.value else message.reject("empty"))

    @app.task
    def asker():
        ctx = current()
        try:
            ctx.step("empty", lambda: session.ask("say", key=f"{ctx.task_id} empty", start=True))
        except Rejected as error:
            reason = error.reason
        reply = ctx.step("ask", lambda: session.ask("say", "tea", start=True))
        ctx.sleep("pause", 1)
        with pytest.raises(BadRequest, match="cannot ask itself"):
            app.handle(ctx.task_id).ask("say")
        return reason, reply

    assert tq_app.finish(asker.send()) == ["empty", "tea"]


def selecting(ctx):
    ctx.select("next", ["say"])
    ctx.step("after", int)
    ctx.wait_for_signal("go")


def replying(value):
    def code(ctx):
        ctx.receive("next", {"say": int}).reply(value)
        ctx.step("after", int)
        ctx.wait_for_signal("go")

    return code


def test_a_select_can_become_a_receive_that_answers_late(deploys, warnings):
    handle = deploys.start(selecting)
    with pytest.raises(TimeoutError):
        handle.ask("say", 1, timeout=0, key="k")
    assert "use ctx.receive" in warnings("message_not_answered")[0]

    deploys.serve(replying("late"))
    deploys.wake()

    assert (handle.status(), handle.ask("say", key="k")) == ("completed", "late")


def test_a_replay_does_not_compare_the_value_of_a_reply(deploys):
    handle = deploys.start(replying("old"))
    handle.ask("say", 1, key="k")

    deploys.serve(replying("new"))
    deploys.wake()

    assert (handle.status(), handle.ask("say", key="k")) == ("completed", "old")


def test_a_stricter_type_parks_the_task_instead_of_rejecting_what_it_has_used(deploys):
    handle = deploys.start(replying("old"))
    handle.ask("say", 1)

    deploys.serve(lambda ctx: ctx.receive("next", {"say": list}))
    deploys.wake()
    assert "does not fit the type list" in deploys.cause

    deploys.serve(replying("old"))
    assert handle.status() == "completed"


def test_a_reply_of_another_type_says_that_the_task_has_acted(tq_app, app):
    with pytest.raises(BadRequest, match="has handled the message and replied, but .* type int"):
        serving(app, echo).ask("say", "tea", type=int, start=True)


@pytest.mark.parametrize("error", [OSError, Fatal])
def test_a_retry_does_not_reopen_a_task_that_has_begun_to_act_on_its_timeout(tq_app, app, error):
    errors = [error("the mail server hung up")]

    def tell():
        if errors:
            raise errors.pop()

    @app.task(max_retries=0)
    def expense():
        if current().receive("decision", ["approve"], "3d", close=True):
            return "approved"
        current().step("tell", tell)
        return "expired"

    handle = expense.send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    handle.retry()

    with pytest.raises(InvalidStatus, match="has closed"):
        handle.signal("approve")
    assert handle.result() == "expired"


def test_a_retry_reopens_a_task_that_failed_because_of_its_timeout(tq_app, app):
    @app.task
    def expense():
        if not current().receive("decision", ["approve"], "3d", close=True):
            raise Fatal("nobody has approved it")

    handle = expense.send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)
    handle.retry()
    handle.signal("approve")

    assert handle.result() is None
