"""Requests that combine the tasks of Apps with different namespaces or keys."""

import asyncio

import pytest
from celery import Celery

from tq import App, BadRequest, Client, Encryption, TaskFailed, current, group
from tq.app.hints import warn_once
from tq.app.sending.connection import AppConnection
from tq.integrations.celery.endpoint import endpoint_of
from tq.integrations.celery.tq_worker.app import CeleryApp
from tq.messages import CreateNamespace
from tq.model.parsing import parse_location
from tq.worker.embedded import EXIT_OK, ConnectOptions, Worker, WorkerOptions
from tq.worker.startup import StartupSettings

KEYS = {"k1": b"1" * 32, "k2": b"2" * 32}

SENDS = {
    "chain": lambda app, own, other: (own.s(1) | other.s()).send(),
    "async chain": lambda app, own, other: asyncio.run(closing(app, (own.s(1) | other.s()).asend())),
    "nested group": lambda app, own, other: group(own.s(1), own.s(1) | group(other.s())).send(),
    "on_error": lambda app, own, other: own.s(1).on_error(other.s()).send(),
    "submit_many": lambda app, own, other: app.submit_many([own.prepare(1), other.prepare(1)]),
    "schedule": lambda app, own, other: app.schedules.set("s", other.s(1), every="1h"),
    "scheduled group": lambda app, own, other: app.schedules.set("s", group(other.s(1)), every="1h"),
    "declared": lambda app, own, other: app.schedules.declare("s", own.s(1) | other.s(), every="1h"),
}
each_send = pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)


async def closing(app, send):
    try:
        return await send
    finally:
        await app.aclose()


@pytest.fixture(autouse=True)
def _fresh_process(monkeypatch):
    warn_once.cache_clear()
    monkeypatch.setattr(AppConnection, "_worker_settings", None)
    monkeypatch.setattr(AppConnection, "_replaced", None)
    for name in ("TQ_BROKER_ADDR", "TQ_API_KEY"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def make(tq_broker):
    """Returns a new App and its task. The path None leaves out the address."""
    with Client(tq_broker.address) as client:
        for name in ("prod", "stg"):
            client.call(CreateNamespace(name))
    apps = []

    def make(name, path, keys=None, **settings):
        address = None if path is None else tq_broker.address + path
        apps.append(app := App(address, encryption=keys and Encryption(keys), **settings))
        return app, app.task(name=name)(lambda value: value)

    yield make
    for app in apps:
        app.close()


def start_worker(app, address):
    StartupSettings("", "info", "json", [address], None, False, None, False, None, None).share_connection(app)


def warned(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "tq.app"]


@each_send
@pytest.mark.parametrize("namespace", ["prod", "default"])
def test_a_task_of_another_namespace_is_refused(make, send, namespace):
    app, own = make("own", "/prod" if namespace == "prod" else "")

    with pytest.raises(BadRequest, match=f"other belongs to the namespace 'stg', but .* to '{namespace}'"):
        send(app, own, make("other", "/stg")[1])
    assert not (app.client.list_tasks().tasks or app.schedules.list() or app.declared_workflows)


@each_send
@pytest.mark.parametrize(("path", "other"), [("/prod", "/prod"), ("/prod", None), ("", ""), ("", "/default")])
def test_apps_of_one_namespace_mix_silently(make, send, path, other, caplog):
    send(*make("own", path), make("other", other)[1])
    assert warned(caplog) == []


def test_a_workflow_that_starts_with_a_librarys_task_goes_to_the_named_namespace(make):
    app, own = make("own", "/prod")
    handle = (make("library", None)[1].s(1) | own.s()).send()
    assert not app.handle(handle.id).info().has_ended


def test_the_environment_names_the_namespace_of_an_app_without_an_address(
    make, tq_broker, monkeypatch, caplog
):
    monkeypatch.setenv("TQ_BROKER_ADDR", f"{tq_broker.address}/stg")
    plain, named = make("plain", None)[1], make("named", "/prod")[1]

    with pytest.raises(BadRequest, match="'prod', but plain sends it to 'stg'"):
        (plain.s(1) | named.s()).send()
    (named.s(1) | plain.s()).send()
    assert "'stg', but named sends it to 'prod'" in caplog.text


def test_a_namespace_that_a_key_may_select_is_only_warned_about(make, caplog):
    (make("own", "", api_key="bound")[1].s(1) | make("other", "/stg")[1].s()).send()
    assert "other belongs to the namespace 'stg', but is sent with own" in caplog.text


def test_a_dependency_in_another_namespace_is_refused(make):
    own, other = make("own", "/prod")[1], make("other", "/stg")[1]
    dependent = own.options(dependencies=[other.send(1)])

    for use in (dependent.send, dependent.prepare, dependent.s):
        with pytest.raises(BadRequest, match="is in the namespace 'stg', which a task in 'prod'"):
            use(1)
    assert make("sibling", "/stg")[1].options(dependencies=[other.send(1)]).send(1).status() == "blocked"


@pytest.mark.parametrize(
    "use",
    [
        lambda other: current().call("child", other.s(1)),
        lambda other: current().compensate("undo", other.si(1)),
        lambda other: current().forward_signals(other.send(1)),
    ],
)
def test_a_step_that_leaves_the_namespace_fails_its_task_at_once(make, use):
    app, other = make("own", "/prod")[0], make("other", "/stg")[1]
    handle = app.task(name="parent")(lambda: use(other)).send()
    addresses, namespace = parse_location(app.dialing()["addresses"])

    async def work():
        return await Worker(
            app, WorkerOptions(burst=True), ConnectOptions(addresses, "", None, namespace)
        ).run()

    assert asyncio.run(work()) == EXIT_OK
    with pytest.raises(TaskFailed, match=r"'stg'.*'prod'"):
        handle.result(60)
    assert len(handle.info().attempts) == 1


@each_send
@pytest.mark.parametrize(
    ("own_keys", "other_keys", "problem"),
    [
        (KEYS, None, "the broker sees other's values"),
        (None, KEYS, "only the App of other has encryption"),
        (KEYS, {"k1": b"3" * 32}, "different encryption keys"),
        (KEYS, {"k2": KEYS["k2"]}, "different encryption keys"),
        (KEYS, dict(reversed(KEYS.items())), ""),
    ],
)
def test_other_keys_are_warned_about(make, send, own_keys, other_keys, problem, caplog):
    send(*make("own", "", own_keys), make("other", "", other_keys)[1])
    assert [problem in text for text in warned(caplog)] == ([True] if problem else [])


def test_a_child_without_keys_is_warned_about_once(make, tq_app, caplog):
    app, child = make("own", None, KEYS)[0], make("child", None)[1]
    parent = app.task(name="parent")(lambda: [current().call("child", child.s(n)) for n in range(2)])

    assert tq_app.finish(parent.send()) == [0, 1]
    assert [text.partition(",")[0] for text in warned(caplog)] == ["child is sent with parent"]


@pytest.mark.parametrize("path", ["/prod", ""])
def test_a_workers_namespace_applies_to_the_apps_that_shared_the_replaced_one(make, tq_broker, path, caplog):
    (app, own), (sibling, mail), library = make("own", path), make("mail", path), make("library", None)[0]
    early = sibling.client

    start_worker(app, f"{tq_broker.address}/stg")

    early.close()
    later, elsewhere = make("later", path)[0], make("elsewhere", "/prod" if path == "" else "")[0]
    assert {each.client.namespace() for each in (app, sibling, library, later)} == {"stg"}
    assert elsewhere.client.namespace() != "stg"
    assert not (own.s(1) | mail.s()).send().info().has_ended
    assert warned(caplog) == []


@pytest.mark.parametrize(
    ("own", "flag", "other", "key", "expected", "is_warned"),
    [
        ("a,b/prod", "c", "b/prod", "k", "c:6379/prod", False),
        ("a/prod", "a/stg", "alias/prod", "k", "alias:6379/prod", True),
        ("a", "a/stg", "a", "bound elsewhere", "a:6379", True),
        ("a", "c", "a", "k", "a:6379", False),
    ],
)
def test_which_addresses_a_worker_replaces(own, flag, other, key, expected, is_warned, caplog):
    start_worker(App(own, api_key="k"), flag)
    assert parse_location(App(other, api_key=key).dialing()["addresses"]).urls == (expected,)
    assert ("another App still sends to" in caplog.text) == is_warned


def test_celery_keeps_its_urls_and_its_worker_warns(caplog):
    with Celery(broker="tq://a/prod", set_as_current=False) as celery:
        start_worker(CeleryApp(celery), "a/stg")
    assert endpoint_of("tq://a,b/prod").settings["addresses"] == ("a:6379/prod", "b:6379/prod")
    assert "serves the namespace 'stg', but Celery still sends tasks and results to that of" in caplog.text
