"""`ctx.send` and `ctx.send_signal` take effect once. `tests/faults/workflows` has them with real kills."""

import asyncio
import time
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

from tests.support.logged import logged
from tq import App, BadRequest, Encryption, Fatal, InvalidStatus, Offload, TaskFailed, current, group
from tq.app.control import Suspended
from tq.app.hints import warn_once
from tq.app.idempotency import derive_id, derive_key
from tq.app.steps.exchanges import EndRun
from tq.app.steps.runner import Steps
from tq.app.tasks.workflows import Signature
from tq.client.aio.client import AsyncClient
from tq.client.sync.client import Client
from tq.errors import OutcomeUnknown, QueueFull
from tq.model.ids import to_text

BIG = "large " * 400


@pytest.fixture
def mail(tq_app, app, effects):
    return app.task(name="mail")(lambda text: effects(text))


@pytest.fixture
def lost_saves(monkeypatch):
    """The first save of the step "once" is lost. Its task goes on a minute later."""
    save, lost = Steps._save, []

    def save_or_lose(self, op, *args):
        if op.key.name == "once" and not lost:
            lost.append(op.key)
            raise EndRun(Suspended("its worker died", 60_000))
        return save(self, op, *args)

    monkeypatch.setattr(Steps, "_save", save_or_lose)
    yield
    assert lost


@pytest.fixture(params=["blocking", "async"])
def start(request, tq_app):
    """Starts a task that makes one call of `ctx`, with new arguments each run, and waits twice."""

    def start(app, method, arguments, **options):
        def blocking():
            current().renamed("once", to="once")
            handle = getattr(current(), method)("once", *arguments(), **options)
            current().sleep("first", 1)
            current().sleep("second", 1)
            return handle and handle.id

        async def not_blocking():
            current().renamed("once", to="once")
            handle = await getattr(current(), f"a{method}")("once", *arguments(), **options)
            await asyncio.gather(current().asleep("first", 1), current().asleep("second", 2))
            return handle and handle.id

        function = blocking if request.param == "blocking" else not_blocking
        return app.task(name="order")(function).send()

    return start


@pytest.fixture
def session(tq_app, app, effects):
    @app.task(name="session", unique="{user}")
    def session(user, closing_s=0):
        while message := current().receive("next", ["say"], "10s", close=True):
            current().step("note", effects, message.value)
        current().sleep("closing", closing_s)

    return session


@pytest.mark.usefixtures("lost_saves")
@pytest.mark.parametrize("options", [{}, {"unique": "{text}"}, {"debounce": "1s"}, {"delay": "5s"}])
def test_a_task_with_a_timestamp_is_sent_once(tq_app, app, start, mail, effects, options):
    order = start(app, "send", lambda: [mail.options(**options).s(time.monotonic_ns())])

    sent_id = tq_app.finish(order)

    assert effects == [app.handle(sent_id).result()]
    assert sent_id == derive_key("default", "order", order.id, 0, 1, "once")


@pytest.mark.usefixtures("lost_saves")
def test_each_node_has_the_id_of_its_number_unless_it_has_its_own(tq_app, app, start, effects):
    note = app.task(name="note")(lambda label: effects((label, current().task_id)))
    fail = app.task(name="fail", max_retries=0)(lambda: 1 / 0)
    flow = (group(note.si(3), note.named(7).si(4), note.si(5)) | fail.si()).on_error(note.si(1))

    key = tq_app.finish(start(app, "send", lambda: [flow]))

    expected = {number: to_text(derive_id(key, number)) for number in (1, 3, 5)}
    assert sorted(effects) == sorted((expected | {4: note.named(7).handle().id}).items())


def test_a_merged_send_has_the_handle_of_the_existing_task_in_every_run(tq_app, app, start, mail, effects):
    unique = mail.options(unique_key="k", delay="500ms")
    first = unique.send("first")

    assert tq_app.finish(start(app, "send", lambda: [unique.s("second")])) == first.id
    assert effects == ["first"]


@pytest.mark.usefixtures("lost_saves")
@pytest.mark.parametrize("to", ["handle", "id", "running", "absent"])
def test_a_signal_arrives_once_although_its_receiver_has_ended_by_the_repeat(
    tq_app, app, start, session, effects, to
):
    running = to != "absent" and session.send("ada")
    receiver = running if to == "handle" else running.id if to == "id" else session.s("ada")

    tq_app.finish(
        start(app, "send_signal", lambda: [receiver, "say", time.monotonic_ns()], start=to == "absent")
    )

    assert len(effects) == 1
    assert [each.status for each in tq_app.tasks(session)] == ["completed"]


@pytest.mark.usefixtures("lost_saves")
def test_a_signal_for_a_closed_task_goes_to_the_next_one_once(
    tq_app, app, start, session, effects, monkeypatch
):
    monkeypatch.setattr("tq.app.steps.primitives.sends.CLOSED_RECEIVER_TIMEOUT", "50ms")
    session.send("ada", 2)
    tq_app.drain()
    tq_app.advance("10s")
    tq_app.drain()

    tq_app.finish(start(app, "send_signal", lambda: [session.s("ada"), "say", "hello"], start=True))

    assert effects == ["hello"]
    assert len(tq_app.tasks(session)) == 2


def test_another_task_is_started_if_the_first_ends_before_the_signal(
    tq_app, app, session, effects, monkeypatch
):
    signal = Client._signal

    def cancel_first(client, task_id, *args, **options):
        monkeypatch.setattr(Client, "_signal", signal)
        client.cancel_task(task_id)
        client._signal(task_id, *args, **options)

    monkeypatch.setattr(Client, "_signal", cancel_first)
    app.task(name="order")(
        lambda: current().send_signal("tell", session.s("ada"), "say", "hello", start=True)
    ).send()
    tq_app.drain()

    assert (effects, len(tq_app.tasks(session))) == (["hello"], 2)


def test_a_branch_that_is_cancelled_during_its_send_still_gets_the_handle(tq_app, app, mail, monkeypatch):
    submit = AsyncClient.submit_tasks

    async def submit_and_cancel(*args, **options):
        monkeypatch.setattr(AsyncClient, "submit_tasks", submit)
        await submit(*args, **options)
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    @app.task(max_retries=0)
    async def order():
        return (await asyncio.create_task(current().asend("mail", mail.s("hello")))).id

    monkeypatch.setattr(AsyncClient, "submit_tasks", submit_and_cancel)

    assert [tq_app.finish(order.send())] == [each.task_id for each in tq_app.tasks(mail)]


def test_a_signal_to_a_finished_task_raises_in_every_run(tq_app, app, mail, effects):
    tq_app.finish(finished := mail.send("done"))

    @app.task
    def order():
        try:
            current().send_signal("tell", finished, "go")
        except InvalidStatus:
            effects("refused")
        current().sleep("pause", 1)

    tq_app.finish(order.send())

    assert effects == ["done", "refused", "refused"]


@pytest.mark.usefixtures("lost_saves")
@pytest.mark.parametrize("method", ["send", "send_signal"])
@pytest.mark.parametrize("text", ["large ", BIG], ids=["small", "large"])
def test_values_are_encrypted_and_offloaded(tq_app, start, effects, tmp_path, method, text):
    app = App(encryption=Encryption({"k": bytes(32)}), offload=Offload(tmp_path.as_uri(), above="1KiB"))

    @app.task(name="read", unique="one")
    def read(given=None):
        effects(given or current().wait_for_signal("text"))

    tq_app.finish(
        start(app, method, lambda: [read.s(text)])
        if method == "send"
        else start(app, method, lambda: [read.s(), "text", text], start=True)
    )

    assert effects == [text]
    (sent,) = tq_app.tasks(read)
    objects = [path.read_bytes() for path in tmp_path.glob("[!.]*")]
    assert bool(objects) == (text == BIG)
    stored = [
        tq_app.client.get_task(sent.task_id, with_payload=True).payload,
        tq_app.client.list_steps(sent.task_id),
    ]
    assert "large" not in repr([objects, stored])


@dataclass
class Receipt:
    cents: int


def test_handles_and_signals_keep_the_classes_of_their_tasks(tq_app, app):
    handles = []

    @app.task
    def receive() -> Receipt:
        return current().wait_for_signal("receipt")

    @app.task
    def order():
        handles.append(current().send("start", receive.s()))
        current().send_signal("tell", handles[-1].id, "receipt", Receipt(5))
        current().sleep("pause", 1)

    tq_app.finish(order.send())

    assert [each.result() for each in handles] == [Receipt(5)] * 2


@pytest.mark.parametrize(("options", "count"), [({"from_step": "mail"}, 2), ({"restart": True}, 4)])
def test_only_a_restart_sends_again(tq_app, app, mail, effects, options, count):
    @app.task
    def order():
        for _ in range(2):
            current().send("mail", mail.s("hello"))
        raise Fatal

    handle = order.send()
    tq_app.drain()
    handle.retry(**options)
    tq_app.drain()

    assert effects == ["hello"] * count


def test_the_work_outlives_the_round_and_a_cancel_and_inherits_nothing(tq_app, app, effects):
    later = app.task(name="later")(lambda: effects(current().metadata)).options(delay="1h")
    app.before_send(lambda task_type, _: {"hook": task_type})

    @app.task
    def order():
        ctx = current()
        ctx.send("later", later.s())
        ctx.wait_for_signal("never") if ctx.restarts else ctx.continue_as_new()

    handle = order.options(metadata={"tenant": "acme"}).send()
    tq_app.drain()
    handle.cancel()
    tq_app.advance("1h")
    tq_app.drain()

    assert effects == [{"hook": "later"}] * 2


@pytest.mark.parametrize("error", [OutcomeUnknown, QueueFull])
def test_an_outage_or_a_full_queue_is_not_the_tasks_failure(tq_app, app, mail, effects, monkeypatch, error):
    order = app.task(name="order", max_retries=0)(lambda: current().send("mail", mail.s("hello")).id).send()
    submit, errors = Client.submit_tasks, [error()] * 3

    def submit_and_fail(*args, **options):
        task_ids = submit(*args, **options)
        if errors:
            raise errors.pop()
        return task_ids

    monkeypatch.setattr(Client, "submit_tasks", submit_and_fail)
    tq_app.finish(order)

    assert (effects, errors) == (["hello"], [])


@pytest.mark.parametrize(
    ("method", "arguments", "problem"),
    [
        ("send", lambda mail: [mail], r"must be a chain, a group or a call such as f\.s"),
        ("send", lambda mail: [mail.prepare("a")], "must be a chain, a group"),
        ("send", lambda mail: [mail.s()], "no task before it passes a result"),
        ("send", lambda mail: [group(mail.s("a"), mail.options(unique="k").s("b"))], "cannot be unique"),
        ("send_signal", lambda mail: [mail, "go"], "must be a handle, a task id, or"),
        ("send_signal", lambda mail: [group(mail.s("a")), "go"], "must be a handle"),
        ("send_signal", lambda mail: [mail.named(7).handle(), {"value": 1}], "name is of type dict; write"),
        ("send_signal", lambda _: ["go", "go"], "not a task id"),
        ("send_signal", lambda mail: [mail.s("a"), "go"], "has no unique key"),
        ("send_signal", lambda mail: [mail.named(7).s("a"), "go"], "is named"),
        ("send_signal", lambda mail: [mail.options(unique="k").s("a"), ""], "name"),
        ("send_signal", lambda mail: [mail.options(unique="k").s("a"), "go", object()], "signal's value"),
    ],
)
def test_misuse_fails_at_once_and_sends_nothing(tq_app, app, start, mail, method, arguments, problem):
    order = start(app, method, lambda: arguments(mail))

    with pytest.raises(TaskFailed, match=f"BadRequest: step 'once': .*{problem}"):
        tq_app.finish(order)
    assert (len(tq_app.tasks()), len(order.info().attempts)) == (1, 1)


@pytest.mark.parametrize(
    ("changed", "cause"),
    [
        (lambda mail, other: [other.s(1), mail.s(2)], "was saved by mail, so other is not called"),
        (lambda mail, other: [mail.s(2), mail.s(3)], "was saved for other arguments"),
    ],
)
def test_a_replay_that_would_skip_other_work_is_parked(deploys, mail, effects, changed, cause):
    def sending(flows):
        return lambda ctx: ([ctx.send("mail", flow).id for flow in flows], ctx.wait_for_signal("go"))

    deploys.start(sending([mail.s(1), mail.s(2)]))
    deploys.serve(sending(changed(mail, deploys.children.task(name="other")(lambda _: None))))
    deploys.wake()

    assert cause in deploys.cause
    assert effects == [1, 2]


@pytest.mark.parametrize("by", ["handle", "key"])
def test_a_replay_whose_loop_would_signal_other_tasks_is_parked(tq_app, deploys, session, by):
    def signalling(names):
        targets = [session.s(name) if by == "key" else handles[name] for name in names]
        return lambda ctx: (
            [
                ctx.send_signal("tell", each, "say", "hello", start=isinstance(each, Signature))
                for each in targets
            ],
            ctx.wait_for_signal("go"),
        )

    handles = {name: session.send(name) for name in ("ada", "bob", "eve")}
    deploys.start(signalling(["ada", "bob"]))
    deploys.serve(signalling(["bob", "eve"]))
    deploys.wake()

    assert "was saved for other arguments" in deploys.cause


def test_a_retried_loop_that_would_skip_its_last_item_is_warned_if_lenient(tq_app, app, mail, warnings):
    pending = ["ada", "bob"]

    @app.task(replay="lenient")
    def remind():
        while pending:
            current().send("mail", mail.s(pending.pop()))
            if current().attempt == 1:
                raise ConnectionError

    tq_app.finish(remind.send())

    (warning,) = warnings("step_arguments_changed")
    assert "in a loop, name each item's step" in warning


def test_it_takes_over_from_a_step_that_sent_with_its_key(deploys, mail, effects):
    def by_hand(ctx):
        ctx.step("mail", lambda: mail.options(task_id=ctx.idempotency_key).send("hello").id)
        ctx.wait_for_signal("go")

    handle = deploys.start(by_hand)
    deploys.serve(lambda ctx: (ctx.send("mail", mail.s("hello")).status(), ctx.wait_for_signal("go")))
    deploys.wake()

    assert (handle.result(), effects) == (["completed", None], ["hello"])


def test_a_direct_call_sends_plainly(tq_app, app, session, effects):
    @app.task
    def order(flow):
        current().send_signal("tell", current().send("start", flow), "say", "hello")

    order(session.s("ada"))
    tq_app.drain()

    assert effects == ["hello"]
    with pytest.raises(BadRequest, match="must be a chain"):
        order(session)


@pytest.fixture
def advice():
    warn_once.cache_clear()
    with logged("warning") as log:
        yield lambda: [line["message"] for line in log.lines() if "outside a step" in line["message"]]


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    ("send", "action"),
    [
        ("mail.send(1)", "sends mail"),
        ("mail.s(1).send()", "sends mail"),
        ("mail.send_many([(1,)])", "sends mail"),
        ("app.submit_many([mail.prepare(1)])", "sends mail"),
        ("group(mail.s(1)).send()", "sends a group"),
        ("session.s('ada').signal('say', 1, start=True)", "signals 'say'"),
        ("session.options(unique_ttl='1d').send('ada').signal('say', 1)", "signals 'say'"),
        ("mail.options(unique_key='k').send(1)", "sends mail"),
        ("mail.options(unique_key='k').s(1).send()", "sends mail"),
        ("mail.options(unique_key='k').send_many([(1,)])", "sends mail"),
        ("app.submit_many([mail.options(unique_key='k').prepare(1)])", "sends mail"),
        ("mail.options(unique_key='k', unique_ttl='1d').send(1)", None),
        ("mail.options(unique_key='k', unique_ttl='1d').s(1).send()", None),
        ("mail.options(unique_key='k', unique_ttl='1d').send_many([(1,)])", None),
        ("app.submit_many([mail.options(unique_key='k', unique_ttl='1d').prepare(1)])", None),
        ("mail.named(7).send(1)", None),
        ("mail.named(7).s(1).send()", None),
        ("app.submit_many([mail.named(7).prepare(1)])", None),
        ("session.s('ada').signal('say', 1, key='k', start=True)", None),
        ("current().step('send', lambda: mail.send(1).id)", None),
        ("current().send('send', mail.s(1))", None),
    ],
)
def test_a_plain_send_that_a_replay_would_repeat_parks_the_task(
    tq_app, app, mail, session, effects, send, action, is_first
):
    @app.task(name="order")
    def order():
        if not is_first:
            current().step("prepare", int)
        eval(send, globals() | {"app": app, "mail": mail, "session": session})  # noqa: S307
        current().sleep("first", 1)
        current().sleep("second", 1)

    parking = pytest.raises(TaskFailed, match=f"parked: this code {action} before .* sleep 'first'.*ctx.send")
    with parking if action else nullcontext():
        tq_app.finish(order.send())

    assert effects == [1]


def test_a_plain_send_that_is_not_repeated_is_made(tq_app, app, mail, advice):
    @app.task
    def after_the_last_wait():
        current().sleep("pause", 1)
        mail.send(1)
        current().step("last", int)

    @app.task
    def before_an_early_signal():
        mail.send(2)
        current().wait_for_signal("go")

    before_an_early_signal.send().signal("go")
    tq_app.finish(after_the_last_wait.send())

    assert (len(tq_app.tasks(mail)), advice()) == (2, [])


def test_a_plain_send_in_a_retried_step_is_a_new_task(tq_app, app, mail, effects, advice):
    pending = [1, 2, 3]

    def send_for_each_row():
        while pending:
            mail.send("equal")
            current().step("inner", int)
            if pending.pop() == 2:
                raise ConnectionError

    tq_app.finish(
        app.task(name="order", replay="lenient")(lambda: current().step("rows", send_for_each_row)).send()
    )

    assert (effects, advice()) == (["equal"] * 3, [])
