"""The broker has no text of an encrypted task's errors, and a caller with the key has all of it."""

import pytest

import tq
from tq import App, BadRequest, Breaker, Concurrency, Encryption, Fatal, TaskFailed, chain, group
from tq.messages import GroupDeadLetters

KEYS = {"k1": b"1" * 32, "k2": b"2" * 32}
SECRET = "4111-swordfish"
MESSAGE = f"ValueError: invalid literal for int() with base 10: '{SECRET}'"


def deploy(*key_ids, **options):
    app = App(encryption=Encryption({each: KEYS[each] for each in key_ids}, **options))

    @app.task(name="parse", max_retries=0)
    def parse(card):
        return int(card)

    @app.task(name="wrapped")
    def wrapped(card):
        try:
            int(card)
        except ValueError as error:
            raise Fatal("bad input") from error

    @app.task(name="in_step", max_retries=0)
    def in_step(card):
        tq.current().emit("started")
        return tq.current().step("parse", int, card)

    @app.task(name="caller", max_retries=0)
    async def caller(card):
        return await tq.current().acall("child", parse.s(card))

    @app.task(name="catcher")
    def catcher(card):
        try:
            tq.current().call("child", parse.s(card))
        except TaskFailed as error:
            return error.error

    @app.task(name="errors")
    def errors(results):
        return [each.error for each in results]

    @app.batch(name="batched", size=2, max_retries=0)
    def batched(cards):
        return [int(each) for each in cards]

    for task in (parse, wrapped, in_step, caller, catcher, errors, batched):
        setattr(app, task.name, task)
    return app


def as_stored(tq_app):
    """Return what a client without the key can read."""
    client = tq_app.client
    ids = [each.task_id for each in client.list_tasks().tasks]
    reads = (client.get_task, client.get_timeline, client.list_steps, client.get_workflow)
    found = [tuple(read(task_id)) for task_id in ids for read in reads]
    return repr([found, client.limits(), client.call(GroupDeadLetters())])


SENDS = {
    "task": lambda app: app.parse.send(SECRET),
    "cause": lambda app: app.wrapped.send(SECRET),
    "step": lambda app: app.in_step.send(SECRET),
    "child": lambda app: app.caller.send(SECRET),
    "batch": lambda app: app.batched.send(SECRET),
    "chain": lambda app: chain(app.parse.s(SECRET), app.parse.s()).send(),
    "group": lambda app: group(app.parse.s("1"), app.parse.s(SECRET)).send(),
}


@pytest.mark.parametrize("kind", SENDS)
def test_only_a_caller_with_the_key_reads_the_message(tq_app, kind):
    handle = SENDS[kind](deploy("k1"))

    with pytest.raises(TaskFailed) as caught:
        tq_app.finish(handle)

    assert MESSAGE in str(caught.value)
    assert "[encrypted" not in repr([caught.value.text, caught.value.error, tuple(handle.info())])
    stored = as_stored(tq_app)
    assert ("Fatal: [encrypted:" if kind == "cause" else "ValueError: [encrypted:") in stored
    assert [text for text in (SECRET, "bad input", "int(", __file__) if text in stored] == []


def test_a_caller_gets_the_same_error_as_without_encryption_also_after_a_rotation(tq_app):
    plain = deploy("k1", encrypt_errors=False).parse.send(SECRET)
    tq_app.drain()
    tq_app.serve(app := deploy("k1"))
    hidden = app.parse.send(SECRET)
    tq_app.drain()

    rotated = deploy("k2", "k1").handle(hidden.id).info()

    assert MESSAGE in tq_app.client.get_task(plain.id).error
    assert (rotated.error, rotated.state_reason) == (plain.info().error, plain.info().state_reason)
    assert rotated.attempts[0].error == rotated.error
    assert deploy("k2").handle(hidden.id).info().error == tq_app.client.get_task(hidden.id).error


async def test_async_callers_and_readers_of_a_stream_get_the_message(tq_app):
    handle = deploy("k1").in_step.send(SECRET)
    await tq_app.adrain()

    with pytest.raises(TaskFailed, match=SECRET):
        await handle.aresult()
    with pytest.raises(TaskFailed, match=SECRET):
        [each async for each in handle.astream()]
    with pytest.raises(TaskFailed, match=SECRET):
        list(handle.stream())
    await tq_app.aclose()


def test_code_that_handles_a_failure_gets_the_message(tq_app):
    app = deploy("k1")
    failed = group(app.parse.s(SECRET), return_exceptions=True)

    assert MESSAGE in tq_app.finish(app.catcher.send(SECRET))
    assert tq_app.finish(failed.send())[0].error.endswith(MESSAGE)
    assert tq_app.finish(chain(failed, app.errors.s()).send())[0].endswith(MESSAGE)
    assert MESSAGE in tq_app.tasks(app.parse)[0].error
    assert SECRET not in as_stored(tq_app)


def test_dead_letters_are_grouped_by_their_class(tq_app):
    app = deploy("k1")
    for card in ("a", "b" * 300):
        app.parse.send(card)
    tq_app.drain()

    (found,) = tq_app.client.call(GroupDeadLetters()).groups

    assert (found.tasks, found.error) == (2, "ValueError: [encrypted]")


def webhook(**options):
    app = App(encryption=Encryption(KEYS))

    @app.task(name="post", breaker=Breaker(1, "1h", key="{url}", name="hooks"), **options)
    def post(url):
        raise ConnectionError(url)

    return app, post


def test_only_a_caller_with_the_key_reads_and_reopens_a_breakers_key(tq_app, monkeypatch):
    app, post = webhook()
    post.send(SECRET)
    tq_app.drain()
    held, other = post.send(SECRET), post.send("other")
    tq_app.drain()

    assert (len(held.info().attempts), len(other.info().attempts)) == (0, 1)
    assert SECRET not in as_stored(tq_app)
    assert {each.key for each in app.client.limits().keys} == {SECRET, "other"}
    sent, call = [], app.client._call
    monkeypatch.setattr(app.client, "_call", lambda *args: sent.append(args) or call(*args))
    assert app.client.reopen_limit("hooks", SECRET) == 1
    assert SECRET not in repr(sent)
    (closed,) = (each for each in tq_app.client.limits().keys if each.last_task_id and each.last_error)
    assert tq_app.client.reopen_limit("hooks", closed.key) == 1


def test_a_breakers_key_that_another_limit_shows_gets_a_warning(tq_app, caplog):
    app, post = webhook(concurrency=Concurrency(2, key="{url}"))

    handle = post.send(SECRET)

    assert "the breaker's key '{url}' is not encrypted" in caplog.text
    assert tq_app.client.get_task(handle.id).view.flow.breaker.key == SECRET
    tq_app.drain()
    assert app.client.reopen_limit("hooks", SECRET) == 1


def test_encrypt_errors_must_be_a_boolean():
    with pytest.raises(BadRequest, match="encrypt_errors is a str; pass True or False"):
        Encryption(KEYS, encrypt_errors="false")
