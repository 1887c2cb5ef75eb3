"""Encrypted Apps against the in-memory broker: keys, rotation, plain callers and schedules."""

from enum import Enum

import msgpack
import pytest

import tq
from tq import App, Debounce, DecryptionFailed, Encryption, PayloadTooLarge, Task, TaskFailed, group
from tq.app.hints import warn_once
from tq.app.values.encryption import encrypt
from tq.model.limits import PAYLOAD_BYTES_MAX, STEP_BYTES_MAX
from tq.model.payloads import encryption_key_id

KEYS = {"k1": b"1" * 32, "k2": b"2" * 32}


def deploy(*key_ids):
    """Return one release of an application. The App that is served last runs the tasks."""
    app = App(encryption=Encryption({each: KEYS[each] for each in key_ids}) if key_ids else None)

    @app.task(name="echo", retry_on=KeyError)
    def echo(value):
        return value

    @app.task(name="approve")
    def approve():
        ctx = tq.current()
        return [ctx.step("draft", lambda: "draft"), ctx.wait_for_signal("go")]

    @app.handler("upper")
    def upper(payload):
        return payload.upper()

    app.echo, app.approve, app.upper = echo, approve, upper
    return app


@pytest.fixture
def work(tq_app, monkeypatch):
    """Run the due tasks on a worker of this App alone, after any retry delay."""

    def drain(app):
        tq_app.advance("1m")
        monkeypatch.setattr(tq_app, "_apps", {id(app): app})
        tq_app.drain()

    return drain


def stored(tq_app, handle):
    return tq_app.client.get_task(handle.id, with_payload=True)


def test_a_rotated_worker_reads_old_and_plain_tasks_and_writes_with_the_first_key(tq_app, work):
    rotated = deploy("k2", "k1")
    old, plain = deploy("k1").echo.send("old"), deploy().echo.send("plain")
    from_json = rotated.handle(tq_app.client.submit_task("echo", b'{"value": "json"}'))

    work(rotated)

    handles = [old, plain, from_json]
    assert [rotated.handle(each.id).result() for each in handles] == ["old", "plain", "json"]
    assert [encryption_key_id(stored(tq_app, each).result) for each in handles] == ["k2"] * 3
    with pytest.raises(DecryptionFailed, match="key 'k2', but this App has only 'k1'"):
        old.result()
    with pytest.raises(DecryptionFailed, match="key 'k2', but this App has no keys"):
        plain.result()


@pytest.mark.parametrize("worker_keys", [(), ("k1",)])
@pytest.mark.parametrize("name", ["echo", "upper"])
def test_a_missing_key_is_retried_whatever_retry_on_says(work, worker_keys, name):
    sender = deploy("k2")
    handle = getattr(sender, name).send(b"X")

    work(deploy(*worker_keys))
    assert handle.status() == "failed"
    assert "the key 'k2'" in handle.info().error

    work(sender)
    assert handle.result() == b"X"


@pytest.mark.parametrize(("signal_key", "worker_key", "missing"), [("k2", "k1", "k2"), ("k2", "k2", "k1")])
def test_a_step_or_signal_with_a_missing_key_waits_for_a_worker_that_has_it(
    tq_app, work, signal_key, worker_key, missing
):
    handle = deploy().approve.send()
    work(deploy("k1"))
    deploy(signal_key).handle(handle.id).signal("go", "yes")

    work(deploy(worker_key))
    assert handle.info().state_reason.startswith("parked:")
    assert f"the key '{missing}'" in handle.info().error

    work(rotated := deploy("k2", "k1"))
    assert rotated.handle(handle.id).result() == ["draft", "yes"]


def test_a_tampered_call_is_dead_lettered_without_running(tq_app):
    app = deploy("k1")
    tq_app.serve(app)
    payload = app.echo.prepare("x").task.payload
    handle = app.handle(tq_app.client.submit_task("echo", payload[:-1] + bytes([payload[-1] ^ 1])))

    with pytest.raises(TaskFailed, match="tampered"):
        tq_app.finish(handle)
    assert len(handle.info().attempts) == 1


def test_a_tampered_signal_is_skipped_for_the_next(tq_app):
    handle = deploy("k1").approve.send()
    value = encrypt(msgpack.packb("forged"), Encryption({"k1": KEYS["k1"]}), "it")
    tq_app.client.signal(handle.id, "go", value[:-1] + bytes([value[-1] ^ 1]))
    handle.signal("go", "genuine")

    assert tq_app.finish(handle) == ["draft", "genuine"]


def test_a_batch_decrypts_and_encrypts_each_item(tq_app):
    def deploy_batch(key_id):
        return deploy(key_id).batch(name="double", size=2, wait="1s")(lambda items: [2 * x for x in items])

    double = deploy_batch("k1")
    good = double.send(1)
    bad = tq_app.client.submit_task("double", deploy_batch("k2").prepare(2).task.payload)

    assert tq_app.finish(good) == 2
    assert encryption_key_id(stored(tq_app, good).result) == "k1"
    assert "the key 'k2'" in tq_app.client.get_task(bad).error


def test_raw_handlers_and_functions_pass_results_as_they_do_without_encryption(tq_app):
    def results(app):
        @app.fallback
        def other(payload):
            return payload

        echo, upper = app.echo, app.upper
        flows = [
            upper.s(b"a") | upper.s() | echo.s(),
            group(upper.s(b"a"), upper.s(b""), group(echo.s(1))) | echo.s(),
            group(echo.s("a"), upper.s(b"b")) | upper.s(),
            echo.s("a") | upper.s(),
        ]
        found = [tq_app.finish(flow.send()) for flow in flows]
        unknown = app.client.submit_tasks([Task("unknown", echo.prepare(1).task.payload)])[0]
        found.append(msgpack.unpackb(tq_app.finish(app.handle(unknown, is_raw=True))))
        tq_app._apps.clear()
        return found

    assert results(deploy("k1")) == results(deploy())


def test_equal_arguments_deduplicate_during_a_rotation_and_the_keys_hide_them(tq_app):
    def send(app, value, **options):
        return app.echo.options(**options).send(value)

    old, new = deploy("k1"), deploy("k2", "k1")
    for options in ({"unique": "{value}"}, {"debounce": Debounce("1s", key="{value}")}):
        first = send(old, "secret", **options)

        assert send(new, "secret", **options) == first != send(new, "other", **options)
        assert "secret" not in repr(stored(tq_app, first).view)


@pytest.mark.parametrize(
    ("key_ids", "hash_key", "unique", "warnings"),
    [
        (["k1", "k2"], None, "{value}", 1),
        (["k1", "k2"], KEYS["k1"], "{value}", 0),
        (["k1", "k2"], None, "constant", 0),
        (["k1"], None, "{value}", 0),
    ],
)
def test_hashing_with_several_keys_and_no_hash_key_warns_once(
    tq_app, caplog, key_ids, hash_key, unique, warnings
):
    warn_once.cache_clear()
    app = App(encryption=Encryption({each: KEYS[each] for each in key_ids}, hash_key=hash_key))

    @app.task(name="echo", unique=unique)
    def echo(value):
        return value

    echo.send(1)
    echo.send(2)

    assert caplog.text.count("no hash_key") == warnings


def test_a_declared_schedule_is_the_same_in_every_deploy_and_runs(tq_app):
    def declared():
        app = deploy("k1")
        flow = (app.echo.s("secret") | app.echo.s()).on_error(app.echo.si("secret"))
        app.schedules.declare("nightly", flow, every="1h")
        return app

    app = declared()
    tq_app.serve(app)

    assert app.declared_workflows == declared().declared_workflows
    assert "secret" not in repr(app.declared_workflows)
    assert tq_app.finish(app.schedules.trigger("nightly")) == "secret"


def test_each_send_of_a_signature_has_its_own_nonce(tq_app):
    call = deploy("k1").echo.s("x")

    assert stored(tq_app, call.send()).payload != stored(tq_app, call.send()).payload


def test_the_assertions_of_tq_app_see_plain_values(tq_app):
    app = deploy("k1")
    app.echo.send(value="x")
    app.upper.send(b"y")
    tq_app.drain()

    found = [(each.args, each.kwargs, each.result) for each in tq_app.tasks()]
    assert found == [((), {"value": "x"}, "x"), ((b"y",), {}, b"Y")]


def test_values_that_fit_only_in_plain_text_are_refused(tq_app):
    app = deploy("k1")

    with pytest.raises(PayloadTooLarge, match="upper: the call takes .* when encrypted"):
        app.upper.send(bytes(PAYLOAD_BYTES_MAX))
    with pytest.raises(PayloadTooLarge, match="the signal's value takes .* when encrypted"):
        app.approve.send().signal("go", bytes(STEP_BYTES_MAX - 5))


class Tier(Enum):
    GOLD = "a secret"


def refuse(value):
    raise ValueError(f"cannot convert {value!r}")


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("result", "cannot serialize the result[...] (object); convert it"),
        ("step", "cannot serialize the result[...] (object); convert it"),
        ("encoder", "Tier); its message is withheld"),
        ("decoder", "Tier: ValueError: its message is withheld"),
    ],
)
def test_errors_of_serialization_do_not_quote_the_value(tq_app, name, cause):
    app, secret = deploy("k1"), Tier.GOLD.value
    app.register_type(Tier, refuse if name == "encoder" else lambda tier: tier.value, refuse)

    @app.task(name="fails", max_retries=0)
    def fails(value):
        if name == "step":
            tq.current().step("save", lambda: {secret: object()})
        return Tier.GOLD if name == "encoder" else {secret: object()}

    handle = fails.send(Tier.GOLD if name == "decoder" else None)
    tq_app.drain()

    task = stored(tq_app, handle)
    assert cause in task.error
    assert secret not in repr(task)
